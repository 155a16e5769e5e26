"""Saves dead letters in a small SQLite file in the user's state directory, where `palm dlq` reads them.

Each operation opens its own connection to the file, so any thread or process can use the file. Writes run in a
background thread, because large payloads can take seconds and the I/O thread must keep sending heartbeats.

The input of a letter's failed stage is a second row with the same `KEY`, whose namespace ends in `INPUTS` and whose
route is the stage's index. That needs no new column, which a journal's role may lack the right to add, and releases
that do not know these rows never select them.
"""

from __future__ import annotations

import json
import logging
import os
import sqlite3
import time
from collections import deque
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Lock, Thread
from typing import Any, Callable, Iterator, Mapping, NamedTuple, Sequence

from palm.core.message import StageInput
from palm.core.route import RouteText, parse_route
from palm.errors import BadRequest
from palm.private_files import create_private_file
from palm.wire.metadata import decode_metadata

FILE = "dead-letters.sqlite3"
MAX_ID = 2**63 - 1
MAX_LETTERS = 10_000
MAX_BYTES = 256 * 1024 * 1024
"""The limit on the total size of saved payloads. When the limit is exceeded, the oldest dead letters are deleted,
regardless of their namespace.
"""

MAX_WRITE_WAIT_S = 0.1
"""How long the I/O thread waits for dead letters to be written to the store. The I/O thread also sends heartbeats, so a
slow write delays them by at most this long.
"""

LOCK_TIMEOUT_S = 10.0
"""How long to wait for another process's lock on the file. `palm dlq purge` holds the lock while it rewrites the whole
file.
"""

SCHEMA = """
CREATE TABLE IF NOT EXISTS letter (
    id INTEGER PRIMARY KEY AUTOINCREMENT, at REAL NOT NULL, namespace TEXT NOT NULL, client TEXT NOT NULL,
    job INTEGER NOT NULL, sequence INTEGER NOT NULL, route TEXT NOT NULL, evidence TEXT NOT NULL, payload BLOB NOT NULL,
    headers TEXT
)
"""

COLUMNS = ("at", "namespace", "client", "job", "sequence", "route", "evidence", "payload", "headers")

INPUTS = "/inputs"
KEY = "at, client, job, sequence"

LetterRow = tuple[float, str, str, int, int, str, str, bytes, str]
"""The columns of the dead letter table, except for the id column."""


class DeadLetter(NamedTuple):
    """A message that PALM gave up on: its index in the job, its payload, its route and the reason."""

    sequence: int
    payload: bytes
    route: RouteText
    evidence: str


class StoredDeadLetter(NamedTuple):
    """A dead letter as it is saved in the store. `at_s` is a Unix timestamp in seconds. `payload_bytes` holds the
    payload's size, even if the payload itself was not loaded.
    """

    id: int
    at_s: float
    namespace: str
    client: str
    job: int
    letter: DeadLetter
    payload_bytes: int
    headers: Mapping[str, str]


class _Writer:
    """Runs writes in order in a background thread. The thread exits when idle, and Python joins it at exit."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        """Reset the writer's state. This method also runs in a forked child process, so that the child does not repeat
        the parent's pending writes.
        """
        self._lock = Lock()
        self._pending: deque[Callable[[], None]] = deque()
        self._thread: Thread | None = None

    def add(self, write: Callable[[], None]) -> None:
        with self._lock:
            self._pending.append(write)
            if self._thread is None:
                self._thread = Thread(target=self._run, name="palm-dead-letters", daemon=False)
                self._thread.start()

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait until all pending writes are done, or for `timeout_s` seconds at most."""
        thread = self._thread
        if thread is not None:
            thread.join(timeout_s)

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._pending:
                    self._thread = None
                    return
                write = self._pending.popleft()
            write()


_WRITER = _Writer()


def finish_writes() -> None:
    """Wait for the letters that are being saved, in a process that will exit without joining its threads."""
    _WRITER.wait()


def default_folder() -> str:
    """Return PALM_DLQ if it is set, and otherwise `palm` in the user's state directory."""
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return os.environ.get("PALM_DLQ") or os.path.join(state, "palm")


class DeadLetterStore:
    """The saved dead letters of one namespace. The file is created when the first letter is saved."""

    def __init__(
        self, folder: str, namespace: str, *, max_letters: int = MAX_LETTERS, max_bytes: int = MAX_BYTES
    ) -> None:
        self.path = Path(folder) / FILE
        self.namespace = namespace
        self._max_letters = max_letters
        self._max_bytes = max_bytes

    @property
    def location(self) -> str:
        """A description of where dead letters are saved, for use in error messages."""
        return str(self.path)

    @property
    def command_options(self) -> dict[str, str]:
        """The options, besides the namespace, that `palm dlq` needs to find this store from this environment."""
        is_default = self.path.parent == Path(default_folder()) and not os.environ.get("PALM_JOURNAL")
        return {} if is_default else {"dlq": str(self.path.parent)}

    def version(self) -> object:
        """Return a value that is cheap to read and changes when dead letters are added or removed."""
        return self.path.stat().st_mtime_ns if self.path.exists() else 0

    def save(
        self,
        client: str,
        job: int,
        letters: Sequence[DeadLetter],
        metadata_of: Callable[[int], bytes] = lambda _: b"",
        stage_inputs: Mapping[int, StageInput] | None = None,
    ) -> None:
        """Save dead letters on a background thread. This process waits for the write to complete before it reads the
        dead letter store or exits. `metadata_of` returns the encoded headers for a sequence number, and
        `stage_inputs` has the inputs of the failed stages by sequence number.

        A write error is only logged, because the job still has its dead letters in memory.
        """
        now = time.time()
        rows = [
            (
                *(now, self.namespace, client, job),
                letter.sequence,
                json.dumps(route_as_json(letter.route)),
                letter.evidence,
                letter.payload,
                json.dumps(decode_metadata(metadata_of(letter.sequence)).headers),
            )
            for letter in letters
        ]
        pipelines = {letter.sequence for letter in letters if len(parse_route(letter.route)) > 1}
        rows += [
            (now, self.namespace + INPUTS, client, job, sequence, str(stage), "", payload, "{}")
            for sequence, (stage, payload) in (stage_inputs or {}).items()
            if sequence in pipelines
        ]
        _WRITER.add(partial(self._write, rows))
        _WRITER.wait(MAX_WRITE_WAIT_S)

    def _write(self, rows: Sequence[LetterRow]) -> None:
        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with closing(self._open()) as connection, connection:
                connection.execute("BEGIN IMMEDIATE")
                connection.execute(SCHEMA)
                _upgrade(connection, read_only=False)
                connection.executemany(insert_statement("letter"), rows)
                self._evict_oldest(connection)
        except (OSError, sqlite3.Error) as error:
            log = logging.getLogger("palm.client")
            log.warning("%d dead letters could not be saved in %s: %s", len(rows), self.path, error)

    def _evict_oldest(self, connection: sqlite3.Connection) -> None:
        connection.execute(
            "DELETE FROM letter WHERE id <= "
            "(SELECT id FROM letter WHERE namespace NOT GLOB ? ORDER BY id DESC LIMIT 1 OFFSET ?)",
            (f"*{INPUTS}", self._max_letters),
        )
        if self._used_bytes(connection) <= self._max_bytes:
            return  # the whole file is within the limit, so there is no need to sum the payload sizes
        total, *_ = connection.execute("SELECT COALESCE(SUM(LENGTH(payload)), 0) FROM letter").fetchone()
        while total > self._max_bytes:
            oldest, size = connection.execute("SELECT id, LENGTH(payload) FROM letter ORDER BY id LIMIT 1").fetchone()
            connection.execute("DELETE FROM letter WHERE id = ?", (oldest,))
            total -= size

    def _used_bytes(self, connection: sqlite3.Connection) -> int:
        size, pages, free = (
            connection.execute(f"PRAGMA {pragma}").fetchone()[0]
            for pragma in ("page_size", "page_count", "freelist_count")
        )
        return int(size * (pages - free))

    def all(self) -> list[StoredDeadLetter]:
        """Return the namespace's dead letters, oldest first. Raises BadRequest if the file cannot be read."""
        return self._select(True)

    def all_without_payloads(self) -> list[StoredDeadLetter]:
        """Return the namespace's dead letters without their payloads, which can add up to hundreds of megabytes."""
        return self._select(False)

    def get(self, ids: Sequence[int]) -> list[StoredDeadLetter]:
        """Return the dead letters with these ids, oldest first. Raises BadRequest if an id does not exist."""
        letters: list[StoredDeadLetter] = []
        for letter_id in sorted(set(ids)):
            found = self._select(True, letter_id) if 0 < letter_id <= MAX_ID else []
            if not found:
                known_ids = [stored.id for stored in self.all_without_payloads()]
                hint = f"the ids are {min(known_ids)} to {max(known_ids)}" if known_ids else "there are none"
                raise BadRequest(
                    f"no dead letter {letter_id} in namespace {self.namespace!r} of {self.location}; {hint}"
                )
            letters += found
        return letters

    def stage_inputs(self, letters: Sequence[StoredDeadLetter]) -> dict[int, StageInput]:
        """Return the saved inputs of these letters' failed stages, by the id of the letter."""
        if self._is_empty:
            return {}
        with self._connection() as connection:
            return read_inputs(lambda *query: connection.execute(*query).fetchall(), "letter", self.namespace, letters)

    def remove(self, ids: Sequence[int]) -> int:
        """Delete dead letters with their inputs, and return how many existed."""
        count = self.delete(ids)
        self.clean_up()
        return count

    def delete(self, ids: Sequence[int]) -> int:
        """Like `remove`, without visiting the other letters. Call `clean_up` after a series of deletions."""
        _WRITER.wait()
        if self._is_empty or not ids:
            return 0
        with self._connection() as connection, connection:
            rows = [(letter_id, self.namespace) for letter_id in ids]
            return connection.executemany("DELETE FROM letter WHERE id = ? AND namespace = ?", rows).rowcount

    def clean_up(self) -> None:
        """Delete the inputs of deleted letters, and compact the file if at least half of it is free.

        Compacting rewrites the remaining letters, so doing it after every removal would take quadratic time.
        """
        if self._is_empty:
            return
        with self._connection() as connection:
            with connection:
                connection.execute(*orphan_deletion("letter", self.namespace))
            if 2 * self._used_bytes(connection) <= self.path.stat().st_size:
                # VACUUM fails if the file is locked or the disk is full. The next removal tries again.
                with suppress(sqlite3.OperationalError):
                    connection.execute("VACUUM")

    def _select(self, with_payloads: bool, letter_id: int | None = None) -> list[StoredDeadLetter]:
        """Load the namespace's dead letters, or only the one whose id is `letter_id`."""
        payload = "payload" if with_payloads else "x''"
        _WRITER.wait()
        if self._is_empty:
            return []
        with self._connection() as connection:
            _upgrade(connection, read_only=True)
            rows = connection.execute(
                f"SELECT id, at, namespace, client, job, sequence, route, evidence, {payload}, LENGTH(payload), "
                "headers FROM letter WHERE namespace = ? AND id BETWEEN ? AND ? ORDER BY id",
                (self.namespace, *((0, MAX_ID) if letter_id is None else (letter_id, letter_id))),
            ).fetchall()
        return list(map(stored_letter, rows))

    @property
    def _is_empty(self) -> bool:
        """Whether the database file is missing or empty. The file is in that state if nothing has been saved yet, or if
        the disk was full.
        """
        return not self.path.exists() or self.path.stat().st_size == 0

    def _open(self) -> sqlite3.Connection:
        create_private_file(self.path, 0o600)
        connection = sqlite3.connect(self.path, timeout=LOCK_TIMEOUT_S)
        connection.execute("PRAGMA secure_delete = ON")  # a deleted payload must not stay in the file's free pages
        return connection

    @contextmanager
    def _connection(self) -> Iterator[sqlite3.Connection]:
        """Open the file for a `with` block, and raise any database error as BadRequest."""
        try:
            with closing(self._open()) as connection:
                yield connection
        except sqlite3.Error as error:
            raise BadRequest(
                f"{self.path} cannot be read as a store of dead letters: {error} (choose another with --dlq)"
            ) from error


def _upgrade(connection: sqlite3.Connection, *, read_only: bool) -> None:
    """Give the table `letter` the column `headers`, which older files lack.

    A reader gets it from a temporary view, because the file may be read-only. A writer must be in a transaction.
    """
    if connection.execute("SELECT 1 FROM pragma_table_info('letter') WHERE name = 'headers'").fetchall():
        return
    if read_only:
        connection.execute("PRAGMA temp_store = MEMORY")
        connection.execute("CREATE TEMP VIEW letter AS SELECT *, NULL AS headers FROM main.letter")
    else:
        connection.execute("ALTER TABLE letter ADD COLUMN headers TEXT")


def insert_statement(table: str, columns: Sequence[str] = COLUMNS) -> str:
    return f"INSERT INTO {table} ({', '.join(columns)}) VALUES ({', '.join('?' * len(columns))})"


def read_inputs(
    query: Callable[[str, Sequence[Any]], Sequence[Sequence[Any]]],
    table: str,
    namespace: str,
    letters: Sequence[StoredDeadLetter],
) -> dict[int, StageInput]:
    """Load only the inputs that belong to these letters, because all of them can take hundreds of megabytes."""
    id_of = {(stored.at_s, stored.client, stored.job, stored.letter.sequence): stored.id for stored in letters}
    return {
        id_of[tuple(key)]: StageInput(int(stage), bytes(payload))
        for id, *key in query(f"SELECT id, {KEY} FROM {table} WHERE namespace = ?", [namespace + INPUTS])
        if tuple(key) in id_of
        for stage, payload in query(f"SELECT route, payload FROM {table} WHERE id = ?", [id])
    }


def orphan_deletion(table: str, namespace: str) -> tuple[str, list[str]]:
    """Return the statement and parameters that delete the inputs whose letters have been deleted."""
    letters = f"SELECT {KEY} FROM {table} WHERE namespace = ?"
    return f"DELETE FROM {table} WHERE namespace = ? AND ({KEY}) NOT IN ({letters})", [namespace + INPUTS, namespace]


def stored_letter(row: Sequence[Any]) -> StoredDeadLetter:
    id, at, namespace, client, job, sequence, route, evidence, payload, size, headers = row
    letter = DeadLetter(sequence, bytes(payload or b""), json.loads(route), evidence)
    return StoredDeadLetter(id, at, namespace, client, job, letter, size, json.loads(headers or "{}"))


def route_as_json(route: object) -> object:
    """Convert a route to plain lists and dicts, for JSON."""
    if isinstance(route, str):
        return route
    if isinstance(route, Mapping):
        return {name: route_as_json(branch) for name, branch in route.items()}
    assert isinstance(route, Sequence), "a route consists of strings, mappings and lists"
    return [route_as_json(part) for part in route]

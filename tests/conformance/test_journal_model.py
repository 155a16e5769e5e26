"""Any series of transactions leaves each journal like a dict, and publishes the notifications of those that commit.

The adapters buffer statements, choose their protocol by size, and reuse connections. The outcome must not depend on
that, on how the previous transaction has ended, or on what has happened to the connections in between.
"""

from __future__ import annotations

import os
import signal
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from queue import SimpleQueue
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import psutil
import pytest

from palm import JournalError, NoSuchJob
from palm.journal import pool, sqlite_checkpoints, sqlite_returning, subscriptions
from palm.journal.urls import open_journal
from palm.ports.journal import TIMEOUT_S, Transaction, confirmed_reads
from tests.support.cluster import wait_until
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

MAX_CONNECTIONS, MAX_LOG_BYTES = 3, 40_000
CHANNELS = ["news", "News", "a/b ü" * 20]

CREATE = """CREATE TABLE palm_notes (id BIGINT PRIMARY KEY, text TEXT NOT NULL, data BYTEA,
    parent BIGINT REFERENCES palm_notes DEFERRABLE INITIALLY DEFERRED)"""
PUT = """INSERT INTO palm_notes (id, text, data) VALUES (?, ?, ?)
    ON CONFLICT (id) DO UPDATE SET text = excluded.text, data = excluded.data"""
WRITES = [
    "DELETE FROM palm_notes WHERE id >= ?",
    " delete FROM palm_notes WHERE id >= ?",
    "WITH one AS (SELECT 1) DELETE FROM palm_notes WHERE id >= ?",
    "UPDATE palm_notes SET text = 'changed' WHERE id >= ?",
    "INSERT INTO palm_notes (id, text) VALUES (? - 1, '')",
]
FAILURES = [
    (PUT, (0, None, b""), "data"),
    (PUT, (2**70, "", b""), "data"),
    (PUT, (0, "\ud800", b""), "data"),
    ("INSERT INTO palm_notes (id, text) VALUES (?, ''), (9, '')", (9,), "data"),
    ("DELETE FROM missing WHERE id = ?", (0,), "refused"),
]
"""Statements with their parameters, and the reason for which they fail."""
SQLSTATES = {
    "unavailable": ["08006", "40001", "53300", "57014", "58030", "25P03", "25P04", "55006", "55P03", "72000"],
    "full": ["53100"],
    "data": ["22012", "23505", "40002", "55000", "P0001", "U0001"],
    "refused": ["53400", "25001", "XX001"],
}
"""The reason for each error code that a trigger raises."""
SETTINGS = {
    "sqlite": {"PRAGMA synchronous": 2, "PRAGMA journal_mode": "wal", "PRAGMA busy_timeout": 10_000},
    "postgresql": {"SHOW idle_in_transaction_session_timeout": "10s", "SHOW synchronous_commit": "on"},
}
"""The settings that protect a write transaction from a power cut or a frozen process. The model causes neither."""

Rows = dict[int, tuple]


class Subscriber(NamedTuple):
    channel: str
    texts: SimpleQueue[str]
    unsubscribe: Callable[[], object]


def rows_in(tx: Transaction) -> Rows:
    return {row[0]: row for row in tx.execute("SELECT id, text, data FROM palm_notes")}


@contextmanager
def failing(reason: str) -> Iterator[None]:
    with pytest.raises(JournalError) as caught:
        yield
    assert caught.value.reason == reason, caught.value


@contextmanager
def impatient() -> Iterator[None]:
    token = TIMEOUT_S.set(0.002)  # `journal_timeout` allows no less than seconds
    try:
        yield
    finally:
        TIMEOUT_S.reset(token)


class Writer:
    """Takes random steps both in a write transaction and on a copy of the committed rows."""

    def __init__(self, model: Model, tx: Transaction) -> None:
        self.model, self.rng, self.tx = model, model.rng, tx
        self.rows, self.notifications = dict(model.rows), list[tuple[str, str]]()

    def take_steps(self) -> None:
        steps = [self.put, self.put, self.put_many, self.notify, self.notify, self.read, self.change_and_return]
        for step in self.rng.choices([*steps, self.recover, self.meet_other_writer], k=self.rng.randint(0, 4)):
            step()

    def put(self) -> None:
        self.rng.choice([self.tx.execute, self.tx.defer])(PUT, row := self.model.new_row())
        self.rows[row[0]] = row

    def put_many(self) -> None:
        rows = [self.model.new_row() for _ in range(self.rng.choice([0, 1, 1, 3]))]
        self.tx.executemany(PUT, iter(rows))
        self.rows |= {row[0]: row for row in rows}

    def notify(self) -> None:
        self.notifications.append((self.rng.choice(CHANNELS), self.rng.choice(["", "a", "it's 100% ?", " ü "])))
        self.tx.notify(*self.notifications[-1])

    def read(self) -> None:
        assert rows_in(self.tx) == self.rows
        query, value = self.rng.choice(list(SETTINGS[self.model.journal.dialect].items()))
        assert self.tx.execute(query) == [(value,)]

    def change_and_return(self) -> None:
        id, text, _ = row = self.model.new_row()
        later = sorted(key for key in self.rows if key > id)
        match self.rng.choice(["insert", "update", "delete"]):
            case "insert":
                assert self.tx.execute(f"{PUT} RETURNING id, text, data", row) == [row]
                self.rows[id] = row
            case "update":
                found = self.tx.execute("UPDATE palm_notes SET text = ? WHERE id > ? RETURNING id, text", [text, id])
                assert sorted(found) == [(key, text) for key in later]
                self.rows |= {key: (key, text, self.rows[key][2]) for key in later}
            case "delete":
                found = self.tx.execute("DELETE FROM palm_notes WHERE id > ? RETURNING id, text, data", [id])
                assert sorted(found) == list(map(self.rows.pop, later))

    def recover(self) -> None:
        sql, parameters, reason = self.rng.choice(FAILURES)
        if not self.model.is_sqlite and self.rng.random() < 0.7:
            reason, code = self.rng.choice([(name, code) for name, codes in SQLSTATES.items() for code in codes])
            sql, parameters = f"DO $$ BEGIN RAISE 'it does not exist' USING ERRCODE = '{code}'; END $$", ()
        self.tx.execute("SAVEPOINT attempt")
        self.tx.executemany(PUT, [self.model.new_row()])
        with failing(reason):
            self.tx.execute(sql, parameters)
        self.tx.execute("ROLLBACK TO attempt")

    def meet_other_writer(self) -> None:
        """SQLite has the write lock from the start. PostgreSQL sees each commit of others at once."""
        if self.model.is_sqlite:
            with failing("unavailable"), impatient(), self.model.other.transaction():
                pass
            return
        assert rows_in(self.tx) == self.rows
        with self.model.other.transaction() as tx:
            [(id,)] = tx.execute("SELECT -txid_current()")
            tx.execute(PUT, row := (id, "other", b""))
        self.rows[id] = self.model.rows[id] = row
        assert rows_in(self.tx) == self.rows


class Model:
    """`journal` is the one under test. `other` observes it, as another process would."""

    def __init__(self, rng: Random, url: str, other) -> None:
        self.rng, self.url, self.other = rng, url, other
        self.is_sqlite = other.dialect == "sqlite"
        self.journal = self._open()
        self.rows: Rows = {}
        self.readers: list[tuple[ExitStack, Transaction, Rows]] = []
        self.subscribers: list[Subscriber] = []
        self.former_subscribers: list[Subscriber] = []
        self.channels: set[str] = set()
        """The channels that have a listener."""
        with other.transaction() as tx:
            tx.execute("DELETE FROM palm_notes")

    def _open(self):
        return open_journal(f"{self.url}.link" if self.is_sqlite else f"{self.url}?application_name=model")

    def new_row(self) -> tuple:
        text = self.rng.choice(["", "it's", "100% ?", "%s", "\\'; --", "ünï"])
        return self.rng.randrange(4), text, self.rng.choice([None, b"", b"\0\xff'", bytes(5_000)])

    def check(self) -> None:
        with self.other.transaction() as tx:
            if not self.is_sqlite:  # no writer is left, as every write transaction of SQLite proves
                tx.defer("SET LOCAL lock_timeout = '8s'")
                tx.defer("LOCK TABLE palm_notes IN EXCLUSIVE MODE")
            assert rows_in(tx) == self.rows
        for _, tx, snapshot in self.readers:
            assert rows_in(tx) == snapshot
            if snapshot != self.rows:
                reach("a reader outlasts a commit")

    # -- transactions -------------------------------------------------------------------------------------------------

    def commit(self) -> None:
        with self.journal.transaction() as tx:
            (writer := Writer(self, tx)).take_steps()
        self.rows = writer.rows
        self.check_notifications(writer.notifications)

    def raise_in_block(self) -> None:
        error = self.rng.choice([KeyError, KeyboardInterrupt, SystemExit, NoSuchJob])
        # Its traceback keeps the connection from being collected, as a caller's would.
        with pytest.raises(error) as self.caught, self.journal.transaction() as tx:
            (writer := Writer(self, tx)).take_steps()
            raise error("no")
        if writer.rows != self.rows and error is KeyboardInterrupt:
            reach("an interrupt undoes a write")
        if any(channel in self.channels for channel, _ in writer.notifications):
            reach("a notification is rolled back")

    def fail_in_statement_or_commit(self) -> None:
        orphan = "INSERT INTO palm_notes (id, text, parent) VALUES (8, '', ?)", (7,), "data"
        sql, parameters, reason = self.rng.choice([*FAILURES, orphan, orphan])
        with failing(reason), self.journal.transaction() as tx:
            Writer(self, tx).take_steps()
            self.rng.choice([tx.execute, tx.defer, lambda *_: tx.executemany(sql, [parameters])])(sql, parameters)

    def ignore_failed_statement(self) -> None:
        """Without a savepoint, PostgreSQL has lost the transaction. The block must not seem to have committed."""
        with nullcontext() if self.is_sqlite else failing("refused"), self.journal.transaction() as tx:
            (writer := Writer(self, tx)).take_steps()
            with failing("data"):
                tx.execute(PUT, (0, None, b""))
        if self.is_sqlite:
            self.rows = writer.rows
            self.check_notifications(writer.notifications)

    def read(self) -> None:
        with self.rng.choice([nullcontext, confirmed_reads])(), self.journal.transaction(read_only=True) as tx:
            assert rows_in(tx) == self.rows

    def write_in_read_only_transaction(self) -> None:
        with failing("refused"), self.journal.transaction(read_only=True) as tx:
            write = self.rng.choice([tx.execute, tx.defer, lambda sql, row: tx.executemany(sql, [row])])
            write(self.rng.choice(WRITES), [0])

    def open_or_close_reader(self) -> None:
        if len(self.readers) > self.rng.randrange(MAX_CONNECTIONS - 1):
            self.readers.pop(self.rng.randrange(len(self.readers)))[0].close()
        else:
            self._open_reader()

    def _open_reader(self) -> None:
        tx = (stack := ExitStack()).enter_context(self.journal.transaction(read_only=True))
        self.readers.append((stack, tx, rows_in(tx)))

    def _close_readers(self) -> None:
        while self.readers:
            self.readers.pop()[0].close()

    # -- connections --------------------------------------------------------------------------------------------------

    def fill_pool(self) -> None:
        while len(self.readers) < MAX_CONNECTIONS:
            self._open_reader()
        with failing("unavailable"), impatient(), self.journal.transaction(read_only=True):
            pass
        if self.is_sqlite:  # its writer needs none of the readers' connections
            self.commit()
        self._close_readers()
        if not self.is_sqlite:
            self._await_sessions(1 + len(self.channels))

    def wait_for_lock_in_vain(self) -> None:
        with self.other.transaction() as holder:
            if not self.is_sqlite:
                holder.execute("LOCK TABLE palm_notes IN EXCLUSIVE MODE")
            self.read()
            with failing("unavailable"), impatient(), self.journal.transaction() as tx:
                tx.execute(PUT, self.new_row())

    def lose_connections(self) -> None:
        """Only a transaction that is open at that moment fails. Subscribers learn that they may have missed news."""
        if self.is_sqlite:
            return
        self._close_readers()
        if self.rng.random() < 0.5:
            self._end_sessions()
        else:
            with failing("unavailable"), self.journal.transaction() as tx:
                tx.execute(PUT, self.new_row())
                self._end_sessions()
        for subscriber in self.subscribers:
            assert subscriber.texts.get(timeout=30) == ""

    def fork(self) -> None:
        """A child commits through the inherited journal, before and after its parent has closed all connections."""
        self._close_readers()
        self.commit()
        rows = [(5, "first", b""), (6, "second", b"")]
        (child_reads, parent_writes), (parent_reads, child_writes) = os.pipe(), os.pipe()
        if not (child := os.fork()):
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(60)
                for row in rows:
                    with self.journal.transaction() as tx:
                        tx.execute(PUT, row)
                    os.write(child_writes, b"x")
                    os.read(child_reads, 1)
            finally:
                os._exit(0)
        os.close(child_writes)
        try:
            assert os.read(parent_reads, 1), "the child has failed"
            self.rows[5] = rows[0]
            self.read()
            if self.is_sqlite:
                self.other.close()
                self.close_and_use_again()
                self.check()
        finally:
            os.write(parent_writes, b"xx")
            os.waitpid(child, 0)
            for descriptor in child_reads, parent_writes, parent_reads:
                os.close(descriptor)
        self.rows[6] = rows[1]
        reach("a forked child commits")

    def start_during_outage(self) -> None:
        """A new journal cannot connect for its first transactions, which also check the schema."""
        self.close()
        self.journal = self._open()
        refusal = JournalError("connection refused", "unavailable")
        with patch.object(type(self.journal._database), "connect", side_effect=refusal):
            for read_only in False, True:
                with failing("unavailable"), impatient(), self.journal.transaction(read_only=read_only):
                    pass
        self.subscribe()
        self.commit()
        self.fill_pool()

    def close_and_use_again(self) -> None:
        self.close()
        for _ in range(3):
            self.subscribe()

    def close(self) -> None:
        self._close_readers()
        self.journal.close()
        self.former_subscribers += self.subscribers
        self.subscribers, self.channels = [], set()
        if self.is_sqlite:
            wait_until(lambda: not list(Path(f"{self.url}-listeners").glob("*")), 30, str, 0.001)
        else:
            self._await_sessions(0)

    def _sessions(self) -> list[int]:
        query = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'model'"
        with self.other.transaction(read_only=True) as tx:
            return [pid for (pid,) in tx.execute(query)]

    def _await_sessions(self, count: int) -> None:
        wait_until(lambda: len(self._sessions()) == count, 30, lambda: f"{self._sessions()} are not {count}", 0.005)

    def _end_sessions(self) -> None:
        pids = self._sessions()
        with self.other.transaction() as tx:
            tx.execute("SELECT pg_terminate_backend(pid) FROM unnest(?::int[]) AS pid", [pids])
        wait_until(lambda: set(pids).isdisjoint(self._sessions()), 30, str, 0.005)

    # -- notifications ------------------------------------------------------------------------------------------------

    def subscribe(self) -> None:
        channel, texts = self.rng.choice(CHANNELS), SimpleQueue[str]()
        self.subscribers.append(Subscriber(channel, texts, self.journal.subscribe(channel, texts.put)))
        if channel not in self.channels:
            assert texts.get(timeout=30) == ""
            self.channels.add(channel)
        if self.is_sqlite:  # exactly the users of the database can notify
            folder = Path(f"{self.url}-listeners")
            modes = [path.stat().st_mode & 0o777 for path in (folder.parent, folder, *folder.iterdir())]
            assert modes == [0o700, 0o770, *[0o660] * len(self.channels)]

    def replace_subscriber(self) -> None:
        """For a moment, a channel may have no subscriber."""
        if self.subscribers:
            former = self.subscribers.pop(self.rng.randrange(len(self.subscribers)))
            former.unsubscribe()
            former.unsubscribe()
            self.former_subscribers.append(former)
            channel, texts = former.channel, SimpleQueue[str]()
            self.subscribers.append(Subscriber(channel, texts, self.journal.subscribe(channel, texts.put)))

    def check_notifications(self, notifications: list[tuple[str, str]]) -> None:
        """Each subscriber gets the channel's texts once, and nothing from any transaction before."""
        if self.subscribers:
            with self.other.transaction() as tx:
                for channel in self.channels:
                    tx.notify(channel, "end")
        for channel, texts, _ in self.subscribers:
            expected = list(dict.fromkeys(text for name, text in notifications if name == channel))
            assert list(iter(lambda texts=texts: texts.get(timeout=30), "end")) == expected
        assert all(subscriber.texts.empty() for subscriber in self.former_subscribers)


@pytest.mark.reaches(
    "an interrupt undoes a write",
    "a notification is rolled back",
    "a reader outlasts a commit",
    "a forked child commits",
)
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")  # the journal's threads must survive it
@pytest.mark.parametrize("database", ["sqlite", "sqlite 3.34", "postgresql"])
def test_transactions_are_atomic_however_they_end(database: str, tmp_path: Path, request, monkeypatch) -> None:
    url = request.getfixturevalue("postgres_url") if database == "postgresql" else f"{tmp_path}/new/journal.db"
    monkeypatch.setattr(pool, "MAX_CONNECTIONS", MAX_CONNECTIONS)
    monkeypatch.setattr(pool, "TRIM_DELAY_S", 0.02)
    monkeypatch.setattr(subscriptions, "RECONNECT_DELAY_S", 0.005)
    monkeypatch.setattr(sqlite_checkpoints, "MAX_LOG_BYTES", MAX_LOG_BYTES)
    if database == "sqlite 3.34":
        monkeypatch.setattr(sqlite_checkpoints, "IS_NEEDED", True)
        monkeypatch.setattr(sqlite_returning, "IS_BUILT_IN", False)

    @random_examples(5)
    def check(seed: int) -> None:
        model = Model(rng := Random(seed), url, other)
        rules = [model.commit, model.commit, model.raise_in_block, model.fail_in_statement_or_commit, model.read]
        rules += [model.ignore_failed_statement, model.write_in_read_only_transaction, model.open_or_close_reader]
        steps = rng.choices([*rules, model.replace_subscriber], k=80) + [model.subscribe] * 2
        steps += [model.fill_pool, model.wait_for_lock_in_vain, model.lose_connections, model.close_and_use_again]
        steps += [model.start_during_outage] + [model.fork] * (seed % 4 == 0)
        try:
            for step in model.subscribe, *rng.sample(steps, len(steps)):
                step()
                model.check()
        finally:
            model.close()
        if model.is_sqlite:
            check_files(model)

    with closing(open_journal(url)) as other:
        with other.transaction() as tx:
            tx.execute(CREATE)
        if other.dialect == "sqlite":
            os.symlink(url, f"{url}.link")  # processes may know the file by different names
            os.chmod(url, 0o660)
        check()


def check_files(model: Model) -> None:
    """Once no reader needs it, the log is short again. Closing the journals leaves no file open."""
    for _ in range(3):
        model.commit()
    if sqlite_checkpoints.IS_NEEDED:
        assert os.path.getsize(f"{model.url}-wal") < 5 * MAX_LOG_BYTES
    model.journal.close()
    model.other.close()
    wait_until(lambda: not any(model.url in file.path for file in psutil.Process().open_files()), 30, str, 0.005)
    with closing(sqlite3.connect(model.url)) as raw:
        assert rows_in(raw) == model.rows

"""Applies the journal's migrations without holding up the processes that are using it.

`ALTER TABLE` needs a lock that excludes even readers, and PostgreSQL queues every later statement behind a request for
one. A migration that simply waited for a backup would therefore stop all workers until the backup has ended. So it
asks for its locks only while no long transaction has the tables open, and withdraws the request if that takes long.

On a busy site, some transaction is always open. The migration therefore watches how long the transactions last that it
sees both begin and end. It queues behind those that are no older than that, and waits long enough for them.
"""

from __future__ import annotations

import logging
import re
import time
from contextlib import AbstractContextManager, contextmanager
from math import inf
from typing import Iterator, NamedTuple, Protocol, Sequence

from palm.errors import JournalError
from palm.journal import schema
from palm.ports.journal import TIMEOUT_S, Dialect, Transaction

LOCK_WAIT_MS = 600
"""How long one attempt waits for all of its locks, unless the site's transactions take longer. This is below
PostgreSQL's default `deadlock_timeout`, so the migration gives way before a worker that locks the tables in another
order is aborted.
"""

MAX_USUAL_S = 5.0
"""The longest transactions that a migration queues behind, and so about the longest that it holds up the workers."""

VACUUM_WAIT_MS = 1_500
"""How long an attempt waits for a vacuum. PostgreSQL cancels an automatic one only after `deadlock_timeout`."""

POLL_INTERVAL_S = 0.5
FIRST_WARNING_S = 2.0
WARNING_INTERVAL_S = 60.0

_BEFORE_TASKS = ("palm_dispatchers", "palm_schedules")
"""The tables that a worker may lock before `palm_tasks`, and that an application's transactions do not hold."""

_VACUUM_LOCK = "ShareUpdateExclusiveLock"

# The first lock stops no reader or writer. The exception handler releases all locks, and keeps the transaction usable.
_LOCK_TABLES = """DO $$ DECLARE name TEXT; until TIMESTAMPTZ; BEGIN
    SET LOCAL lock_timeout = {vacuum_ms};
    LOCK TABLE {tables} IN SHARE UPDATE EXCLUSIVE MODE;
    until := clock_timestamp() + INTERVAL '{lock_ms} ms';
    FOREACH name IN ARRAY string_to_array('{tables}', ',') LOOP
        PERFORM set_config('lock_timeout',
            GREATEST(1, 1000 * EXTRACT(EPOCH FROM until - clock_timestamp()))::INTEGER::TEXT, true);
        EXECUTE 'LOCK TABLE ' || name;
    END LOOP;
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN NULL;
END $$"""

_LOCKS = (
    "FROM pg_locks LEFT JOIN pg_stat_activity USING (pid) WHERE granted "
    "AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) "
    "AND relation = ANY(CAST(string_to_array(?, ',') AS REGCLASS[]))"
)

log = logging.getLogger("palm.journal")


class OpenTransaction(Protocol):
    def __call__(self, *, read_only: bool) -> AbstractContextManager[Transaction]: ...


class _Lock(NamedTuple):
    """A lock that another transaction has on one of the tables. `holder` describes its session."""

    transaction: str
    mode: str
    holder: str


class _Traffic:
    """What repeated looks at the locks have shown of the other transactions. Times are monotonic."""

    def __init__(self) -> None:
        self._usual_s = 0.0
        """The longest time for which a transaction was seen that has since ended, up to `MAX_USUAL_S`."""
        self._first_seen_at: dict[_Lock, float] = {}
        self._looked_at: float | None = None

    @property
    def wait_ms(self) -> int:
        """How long a request for the locks must wait to outlast a usual transaction."""
        if not self._usual_s:
            return LOCK_WAIT_MS
        # A transaction begins before the first look that sees it, and ends after the last.
        return max(LOCK_WAIT_MS, round(1_000 * (self._usual_s + 2 * POLL_INTERVAL_S)))

    def find_lasting(self, locks: Sequence[_Lock], now: float) -> list[_Lock]:
        """Take note of a look, and return the locks that have been held for longer than usual."""
        if self._looked_at is None:  # these may be of any age
            self._first_seen_at = dict.fromkeys(locks, -inf)
        else:
            for lock in self._first_seen_at.keys() - locks:
                seen_s = self._looked_at - self._first_seen_at.pop(lock)
                if seen_s <= MAX_USUAL_S and lock.mode != _VACUUM_LOCK:
                    self._usual_s = max(self._usual_s, seen_s)
        self._looked_at = now
        for lock in locks:
            self._first_seen_at.setdefault(lock, now)
        return [lock for lock in locks if now - self._first_seen_at[lock] > self._usual_s]


def upgrade(transaction: OpenTransaction, dialect: Dialect, url: str, migrations: Sequence[schema.Migration]) -> None:
    """Apply the missing migrations, and log what they are waiting for. Raises JournalError after `TIMEOUT_S`."""
    began = time.monotonic()
    warn_at = began + FIRST_WARNING_S
    traffic = _Traffic()
    while True:
        with transaction(read_only=True) as tx:
            if schema.is_current(tx, dialect, url, migrations):
                return
            tables = _tables_to_lock(tx, dialect, schema.missing_statements(tx, dialect, url, migrations))
            locks = _locks_of_others(tx, tables) if dialect == "postgresql" else []
        lasting = traffic.find_lasting(locks, time.monotonic())
        if all(lock.mode == _VACUUM_LOCK for lock in lasting):
            with _naming_the_remedy(), transaction(read_only=False) as tx:
                if _try_to_lock(tx, dialect, tables, traffic.wait_ms):
                    schema.migrate(tx, dialect, url, migrations)
                    return
        holders = ", ".join(sorted({lock.holder for lock in lasting or locks})) or "other sessions"
        message = f"the upgrade of the journal {url} is waiting for the transactions of {holders} to end"
        if time.monotonic() >= began + TIMEOUT_S.get():
            raise JournalError(message, "unavailable")
        if time.monotonic() >= warn_at:
            log.warning(message)
            warn_at = time.monotonic() + WARNING_INTERVAL_S
        time.sleep(POLL_INTERVAL_S)


@contextmanager
def _naming_the_remedy() -> Iterator[None]:
    try:
        yield
    except JournalError as error:
        if error.reason == "refused":
            error.args = (f"{error} (run `palm journal migrate` as a role that may create and alter tables)",)
        raise


def _tables_to_lock(tx: Transaction, dialect: Dialect, statements: Sequence[str]) -> list[str]:
    """List the existing tables that the statements name, or on SQLite the one through which to lock the database."""
    if dialect == "sqlite":
        return [name for (name,) in tx.execute("SELECT name FROM sqlite_master WHERE name = 'palm_schema'")]
    named = set(re.findall(r"\bpalm_\w+", " ".join(statements)))
    # A role that may not alter a table must get its error without having locked anything. Nearly every transaction
    # of a worker begins with `palm_tasks`, so locking that first lets it finish with the others.
    owned = tx.execute(
        "SELECT CAST(tablename AS TEXT) FROM pg_tables WHERE schemaname = current_schema() "
        "AND pg_has_role(tableowner, 'USAGE') ORDER BY tablename <> 'palm_tasks', tablename"
    )
    return [name for (name,) in owned if name in named]


def _locks_of_others(tx: Transaction, tables: Sequence[str]) -> list[_Lock]:
    holder = "CONCAT_WS(' ', COALESCE('process ' || pid, 'PREPARE'), '(' || NULLIF(application_name, '') || ')')"
    sql = f"SELECT virtualtransaction, mode, {holder} {_LOCKS} AND pid IS DISTINCT FROM pg_backend_pid()"
    return list(map(_Lock._make, tx.execute(sql, [",".join(tables)])))


def _try_to_lock(tx: Transaction, dialect: Dialect, tables: Sequence[str], wait_ms: int) -> bool:
    if not tables:
        return True
    if dialect == "sqlite":
        # Django's transactions take the write lock at their first write, and wait for it only if they have not read.
        tx.execute("UPDATE palm_schema SET version = version")
        return True
    schema.exclude_other_migrations(tx)  # first, as in every other process
    tx.execute(schema.FIND_JOURNAL[dialect])
    if wait_ms > LOCK_WAIT_MS:
        # During a long wait for `palm_tasks`, a worker would take one of these and queue up too, which is a deadlock.
        tables = sorted(tables, key=lambda table: table not in _BEFORE_TASKS)
    listed = ",".join(tables)
    tx.execute(_LOCK_TABLES.format(tables=listed, vacuum_ms=VACUUM_WAIT_MS, lock_ms=wait_ms))
    return bool(tx.execute(f"SELECT 1 {_LOCKS} AND pid = pg_backend_pid() AND mode = 'AccessExclusiveLock'", [listed]))

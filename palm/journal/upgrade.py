"""Applies the journal's migrations without holding up the processes that are using it.

`ALTER TABLE` needs a lock that excludes even readers, and PostgreSQL queues every later statement behind a request for
one. A migration that simply waited for a backup would therefore stop all workers until the backup has ended. So it
asks for its locks only while no long transaction has the tables open, and withdraws the request if that takes long.
"""

from __future__ import annotations

import logging
import re
import time
from contextlib import AbstractContextManager, contextmanager
from typing import Iterator, NamedTuple, Protocol, Sequence

from palm.errors import JournalError
from palm.journal import schema
from palm.ports.journal import TIMEOUT_S, Dialect, Transaction

LOCK_WAIT_MS = 600
"""How long one attempt waits for all of its locks. This is below PostgreSQL's default `deadlock_timeout`, so the
migration gives way before a worker that locks the tables in another order is aborted.
"""

VACUUM_WAIT_MS = 1_500
"""How long an attempt waits for a vacuum. PostgreSQL cancels an automatic one only after `deadlock_timeout`."""

POLL_INTERVAL_S = 0.5
FIRST_WARNING_S = 2.0
WARNING_INTERVAL_S = 60.0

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


def upgrade(transaction: OpenTransaction, dialect: Dialect, url: str, migrations: Sequence[schema.Migration]) -> None:
    """Apply the missing migrations, and log what they are waiting for. Raises JournalError after `TIMEOUT_S`."""
    began = time.monotonic()
    warn_at = began + FIRST_WARNING_S
    earlier: list[_Lock] | None = None
    while True:
        with transaction(read_only=True) as tx:
            if schema.is_current(tx, dialect, url, migrations):
                return
            tables = _tables_to_lock(tx, dialect, schema.missing_statements(tx, dialect, url, migrations))
            locks = _locks_of_others(tx, tables) if dialect == "postgresql" else []
        # A lock counts as lasting until a second look has shown that it is gone.
        lasting = [lock for lock in locks if earlier is None or lock in earlier]
        if all(lock.mode == _VACUUM_LOCK for lock in lasting):
            with _naming_the_remedy(), transaction(read_only=False) as tx:
                if _try_to_lock(tx, dialect, tables):
                    schema.migrate(tx, dialect, url, migrations)
                    return
        holders = ", ".join(sorted({lock.holder for lock in lasting or locks})) or "other sessions"
        message = f"the upgrade of the journal {url} is waiting for the transactions of {holders} to end"
        if time.monotonic() >= began + TIMEOUT_S.get():
            raise JournalError(message, "unavailable")
        if time.monotonic() >= warn_at:
            log.warning(message)
            warn_at = time.monotonic() + WARNING_INTERVAL_S
        earlier = locks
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


def _try_to_lock(tx: Transaction, dialect: Dialect, tables: Sequence[str]) -> bool:
    if not tables:
        return True
    if dialect == "sqlite":
        # Django's transactions take the write lock at their first write, and wait for it only if they have not read.
        tx.execute("UPDATE palm_schema SET version = version")
        return True
    schema.exclude_other_migrations(tx)  # first, as every release does
    tx.execute(schema.FIND_JOURNAL[dialect])
    listed = ",".join(tables)
    tx.execute(_LOCK_TABLES.format(tables=listed, vacuum_ms=VACUUM_WAIT_MS, lock_ms=LOCK_WAIT_MS))
    return bool(tx.execute(f"SELECT 1 {_LOCKS} AND pid = pg_backend_pid() AND mode = 'AccessExclusiveLock'", [listed]))

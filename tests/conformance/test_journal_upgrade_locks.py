"""A migration on PostgreSQL gives way to the sessions that are using the journal, and says which it is waiting for."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import permutations
from random import Random
from threading import Event

import psycopg
import pytest

from palm import JournalError
from palm.journal import schema, upgrade
from palm.journal.urls import open_journal
from palm.ports.journal import journal_timeout
from tests.released.trees import PREVIOUS, released
from tests.support.cluster import wait_until
from tests.tasks.test_real_claims import WORKLOAD, Site, site

__all__ = ["released", "site"]  # fixtures

TABLES = ["palm_tasks", "palm_dispatchers", "palm_schedules"]
QUEUED = (
    "SELECT 1 FROM pg_locks WHERE NOT granted AND relation IS NOT NULL "
    "AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
)


def open_once(url: str, timeout_s: float = 120) -> None:
    with closing(open_journal(url)) as journal, journal_timeout(timeout_s), journal.transaction(read_only=True):
        pass


def add_migration(monkeypatch: pytest.MonkeyPatch) -> None:
    addition = [f"ALTER TABLE {table} ADD COLUMN later TEXT" for table in TABLES]
    monkeypatch.setattr(schema, "ADDITIONS", [*schema.ADDITIONS, addition])


@pytest.fixture
def old_url(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """A journal that lacks the latest migration."""
    open_once(postgres_url)
    add_migration(monkeypatch)
    monkeypatch.setattr(upgrade, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(upgrade, "FIRST_WARNING_S", 0)
    return postgres_url


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as pool:
        yield pool


@pytest.mark.parametrize("table", TABLES)
def test_migration_waits_for_a_backup_without_queueing_for_a_lock(old_url: str, table: str, threads, caplog) -> None:
    with psycopg.connect(old_url, application_name="pg_dump") as backup:
        backup.execute(f"LOCK TABLE {table} IN ACCESS SHARE MODE")
        migrations = [threads.submit(open_once, old_url) for _ in range(2)]
        wait_until(lambda: f"process {backup.info.backend_pid} (pg_dump)" in caplog.text, 60, lambda: caplog.text)
        with psycopg.connect(old_url) as worker:
            for _ in range(50):
                worker.execute(f"LOCK TABLE {', '.join(TABLES)} IN ROW EXCLUSIVE MODE NOWAIT")
                worker.commit()
        assert not any(migration.done() for migration in migrations)
    assert [migration.result() for migration in migrations] == [None, None]


@pytest.mark.parametrize("seconds", [0.1, 0.7, 1, 2, 4.5])
@pytest.mark.parametrize("backup_at", [-10, 0.2, 3, 1_000])
def test_migration_ends_beside_overlapping_transactions_but_holds_up_nobody_for_a_backup(seconds, backup_at) -> None:
    """A model of the locks on a clock of its own. An attempt succeeds if it outlasts the transactions that are open."""
    rng = Random(seconds)
    starts = [number * seconds / 8 for number in range(-8, int(1_000 / seconds))]
    spans = [(start, start + seconds * rng.uniform(0.8, 1.1)) for start in starts]
    backup_end = backup_at + 60
    spans.append((backup_at, backup_end))
    traffic = upgrade._Traffic()
    now = wasted_s = 0.0
    while now < 100:
        held = [(start, end) for start, end in spans if start <= now < end]
        locks = [upgrade._Lock(str(span), "RowExclusiveLock", "") for span in held]
        if not traffic.find_lasting(locks, now):
            wait_s = traffic.wait_ms / 1_000
            if all(end <= now + wait_s for _, end in held):
                break
            wasted_s += wait_s
            now += wait_s
        now += upgrade.POLL_INTERVAL_S
    assert now < 5 * seconds + 3 + (backup_end if backup_at < now else 0)
    assert wasted_s < 2 * seconds + 2


def test_migration_queues_behind_overlapping_transactions_while_a_worker_beats(old_url: str, threads, monkeypatch):
    """A transaction is always open, and none ends before it has outlasted the usual wait for the locks."""
    monkeypatch.setattr(upgrade, "LOCK_WAIT_MS", 20)
    monkeypatch.setattr(upgrade, "POLL_INTERVAL_S", 0.1)
    is_over = Event()

    def repeat(statement: str, hold_s: float) -> None:
        with psycopg.connect(old_url) as connection:
            while not is_over.is_set():
                connection.execute(statement)
                is_over.wait(hold_s)
                connection.commit()

    sessions = [threads.submit(repeat, "SELECT FROM palm_tasks", hold_s) for hold_s in (0.37, 0.43, 0.5)]
    sessions.append(threads.submit(repeat, "SELECT FROM palm_dispatchers; SELECT FROM palm_tasks", 0.01))
    try:
        open_once(old_url)
    finally:
        is_over.set()
    assert [session.result() for session in sessions] == [None] * 4


def test_client_with_a_timeout_is_told_what_is_in_the_way(old_url: str) -> None:
    with psycopg.connect(old_url, application_name="pg_dump") as backup:
        backup.execute("SELECT FROM palm_tasks")
        with pytest.raises(JournalError, match=r"waiting for the transactions of process \d+ \(pg_dump\)") as caught:
            open_once(old_url, 2)
    assert caught.value.reason == "unavailable"


def test_worker_that_waits_for_a_migration_stops_on_request(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(schema, "ADDITIONS", schema.ADDITIONS[: schema.ADDITIONS.index(schema.TASK_RATES) + 1])
        open_once(site.url)
    with psycopg.connect(site.url, application_name="pg_dump") as backup:
        backup.execute("LOCK TABLE palm_tasks IN ACCESS SHARE MODE")
        worker = site.real.start("run", WORKLOAD, "--name", "front", "--journal", site.url)
        worker.wait_for("pg_dump")
        worker.interrupt()
        assert worker.wait() == 0 and "stopped while it was waiting for the journal" in worker.output


@pytest.mark.parametrize("order", list(permutations(TABLES, 2)), ids="-".join)
def test_migration_gives_way_to_a_worker_that_locks_in_any_order(old_url: str, order, threads, monkeypatch) -> None:
    """The worker's transaction begins between the migration's look at the locks and its request for them."""
    try_to_lock, attempts = upgrade._try_to_lock, []
    with psycopg.connect(old_url) as worker, psycopg.connect(old_url, autocommit=True) as observer:
        worker.execute("SET deadlock_timeout = '60s'")  # so that only the migration can end a deadlock

        def try_after_the_worker(*arguments) -> bool:
            if not attempts:
                worker.execute(f"SELECT FROM {order[0]}")
            attempts.append(try_to_lock(*arguments))
            return attempts[-1]

        monkeypatch.setattr(upgrade, "_try_to_lock", try_after_the_worker)
        migration = threads.submit(open_once, old_url)
        wait_until(lambda: attempts or observer.execute(QUEUED).fetchall(), 60, str)
        worker.execute(f"SELECT FROM {order[1]}")
        wait_until(lambda: attempts, 60, str)
        worker.commit()
        migration.result()
    assert (attempts[0], attempts[-1]) == (False, True)


@pytest.mark.long
@pytest.mark.parametrize("release", [PREVIOUS])
def test_busy_workers_of_the_previous_release_continue_during_an_upgrade(site: Site, released, threads, monkeypatch):
    workers = [site.start("front", released) for _ in range(2)]
    payload = b'{"name": "call", "seconds": [0.02]}'.hex()
    add_backlog = (
        "INSERT INTO palm_tasks (namespace, id, server, queue, state, due_at, keep_s, enqueued_at, payload_form, "
        f"metadata, payload) SELECT 'palm', n, 'front', '[0, \"front.plain\"]', 'ready', 0, 3600, 0, '-', '', "
        f"'\\x{payload}' FROM generate_series(1, 20000) AS n"
    )
    with psycopg.connect(site.url, autocommit=True) as database:

        def wait_for_more_tasks() -> None:
            def count() -> int:
                return database.execute("SELECT COUNT(*) FROM palm_tasks WHERE state = 'done'").fetchone()[0]

            before = count()
            wait_until(lambda: count() >= before + 100, 60, lambda: workers[0].output)

        database.execute(add_backlog)
        wait_for_more_tasks()
        add_migration(monkeypatch)
        with psycopg.connect(site.url) as backup:
            backup.execute(f"LOCK TABLE {', '.join(TABLES)} IN ACCESS SHARE MODE")
            migration = threads.submit(open_once, site.url)
            wait_for_more_tasks()
            assert not migration.done()
        migration.result()
        wait_for_more_tasks()
        assert database.execute("SELECT MAX(crashes), COUNT(later) FROM palm_tasks").fetchall() == [(0, 0)]
    assert not any("deadlock" in worker.output for worker in workers)

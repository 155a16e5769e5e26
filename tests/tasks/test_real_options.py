"""Retries and task options on real processes and real databases."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

import palm
from palm.cli.main import main
from palm.journal.urls import open_journal
from palm.tasks.dispatch.claims import Claims
from palm.tasks.dispatch.outcomes import Finished
from palm.tasks.dispatch.ready_lanes import ReadyLanes
from palm.tasks.records import Lane, queue_for
from palm.tasks.table import TaskTable
from palm.tasks.transaction import task_transaction
from tests.support.cluster import cluster, wait_until
from tests.support.forking_cluster import forking_cluster

MARKS = str(Path(__file__).with_name("marks.py"))


@pytest.fixture(params=[pytest.param("sqlite", marks=pytest.mark.long), "postgresql"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/journal.db" if request.param == "sqlite" else request.getfixturevalue("postgres_url")


def events(folder: Path, prefix: str) -> list[str]:
    log = folder / "log"
    return [line for line in log.read_text().splitlines() if line.split()[1].startswith(prefix)] if log.exists() else []


def test_options_hold_through_a_restart_and_a_kill(journal: str, tmp_path: Path) -> None:
    def wait_for_starts(count: int) -> None:
        wait_until(
            lambda: len(events(tmp_path, "key")) == len(events(tmp_path, "tick")) == count,
            60,
            lambda: str(events(tmp_path, "")),
        )

    folder, options = str(tmp_path), ["--journal", journal, "--drain", "0.1"]
    with forking_cluster() as real, palm.Client(journal=journal) as client, closing(open_journal(journal)) as opened:
        server, table = real.serve(*options, "--workers", "1", script=MARKS), TaskTable(opened, "palm")
        (tmp_path / "retried").touch()
        (tmp_path / "part 0").touch()
        retried = client.enqueue("marks.retry", folder, id="retried")
        wait_until(lambda: bool(retried.info().tries), 60, lambda: "the first try has not failed")
        (tmp_path / "hold").touch()
        table.pause("marks.other")
        paused = client.enqueue("marks.other", folder, id="paused")
        keyed = client.enqueue_many("marks.run", [folder] * 3, ids=["key 2", "key 1", "key 0"], key="k")
        parts = client.enqueue_many("marks.run", [folder] * 3, ids=["part 0", "part 1", "part 2"])
        join = client.enqueue("marks.run", folder, id="join", after=parts)
        late = client.enqueue("marks.run", folder, id="late", after=parts[1], expires=0.5)
        client.every("* * * * * *", "marks.run", folder, name="tick", overlap=False)
        wait_for_starts(1)
        assert real.palm("restart", "marks").returncode == 0
        wait_for_starts(2)
        server.kill()
        real.serve(*options, script=MARKS)
        wait_for_starts(3)
        assert len(set(events(tmp_path, "tick"))) == 1 and client.unschedule("tick")
        (tmp_path / "hold").unlink()
        with pytest.raises(palm.DependencyFailed, match="'part 0' failed"):
            join.result()
        (tmp_path / "part 0").unlink()
        parts[0].replay()
        assert (join.result(), keyed[-1].result()) == (b"join", b"key 0")
        assert events(tmp_path, "key")[2:] == [f"{event} {task.id}" for task in keyed for event in ("start", "end")]
        assert isinstance(late.info().error, palm.DeadlineExpired) and paused.state == "waiting"
        assert events(tmp_path, "late") == events(tmp_path, "paused") == []
        assert len(events(tmp_path, "retried")) == 2 and retried.info().due_at > time.time() + 2000
        table.resume()
        assert paused.result() == b"paused"


def test_bulk_enqueues_of_the_same_ids_in_opposite_orders_do_not_deadlock(postgres_url: str) -> None:
    """The test holds the id in the middle until both calls wait, so that each has passed the other's last id."""
    ids = ["a", "b", "c"]
    with (
        palm.Client(journal=postgres_url) as client,
        ThreadPoolExecutor() as pool,
        psycopg.connect(postgres_url) as other,
    ):
        client.enqueue("mail.send", id="b", connection=other)
        calls = [pool.submit(client.enqueue_many, "mail.send", [b""] * 3, ids=order) for order in (ids, ids[::-1])]
        waiting = "SELECT COUNT(*) FROM pg_locks WHERE NOT granted AND pid IN (SELECT pid FROM pg_locks WHERE {})"
        waiting = waiting.format("database = (SELECT oid FROM pg_database WHERE datname = current_database())")
        wait_until(lambda: other.execute(waiting).fetchone() == (2,), 30, lambda: "the calls do not wait")
        other.rollback()
        assert [len(call.result()) for call in calls] == [3, 3]
        assert [info.id for info in client.tasks()] in (ids, ids[::-1])


def test_role_without_ddl_rights_can_use_every_option(postgres_url: str, tmp_path: Path) -> None:
    role, folder = postgres_url.rpartition("/")[2], str(tmp_path)
    url = postgres_url.replace("//palm@", f"//{role}@")
    assert main(["journal", "migrate", "--journal", postgres_url]) == 0
    with psycopg.connect(postgres_url) as owner:
        owner.execute(f"CREATE ROLE {role} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
        owner.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}")
    with cluster() as real, palm.Client(journal=url) as client:
        keyed = client.enqueue_many(
            "marks.run", [folder] * 2, ids=["b", "a"], key="k", expires=600
        )  # the claim trigger
        join = client.enqueue("marks.run", folder, id="join", after=keyed)
        deleted = client.enqueue("marks.run", folder)
        orphan = client.enqueue("marks.run", folder, after=deleted)
        deleted.delete()  # the delete trigger
        real.serve("--journal", url, script=MARKS)
        assert join.result() == b"join" and isinstance(orphan.info().error, palm.DependencyFailed)
        assert events(tmp_path, "")[::2] == ["start b", "start a", "start join"]


@pytest.mark.usefixtures("concurrent_writer")
def test_storing_results_reads_only_their_own_rows(postgres_url: str) -> None:
    """The table's statistics say that no task is running, as they usually do."""
    claims, lane = Claims("palm", "mail", "dispatcher"), Lane(queue_for("mail.send", 0).key)
    read = (
        "SELECT SUM(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index WHERE indrelid = 'palm_tasks'::regclass"
    )
    with palm.Client(journal=postgres_url) as client, closing(open_journal(postgres_url)) as opened:
        client.enqueue_many("mail.send", [b""] * 20_000)
        with task_transaction(opened, "palm") as tx:
            tx.execute("ANALYZE palm_tasks")
            claimed, _ = tx.run(claims.claim(tx, lane, 0, 1_000))
            [(before,)] = tx.execute(read)
            tx.run(claims.record(tx, [Finished(claim, [b""], "-", 1, False) for claim in claimed], str))
            assert tx.execute(read)[0][0] - before < 10_000 and len(tx.run(claims.held(tx))) == 0


@pytest.mark.usefixtures("concurrent_writer")
def test_claim_skips_the_rows_that_a_snapshot_keeps(postgres_url: str) -> None:
    lane = Lane(queue_for("mail.send", 0).key)
    lanes = ReadyLanes(Claims("palm", "mail", "dispatcher"))
    read = "SELECT pg_stat_get_xact_tuples_returned('palm_tasks_ready'::regclass)"

    def claim() -> tuple[int, int]:
        """Return how many tasks were claimed, and how many index entries were read for that."""
        with task_transaction(opened, "palm") as tx:
            [(before,)] = tx.execute(read)
            return len(tx.run(lanes.claim(tx, lane, 1_000))), tx.execute(read)[0][0] - before

    with (
        palm.Client(journal=postgres_url) as client,
        closing(open_journal(postgres_url)) as opened,
        psycopg.connect(postgres_url) as report,
    ):
        client.enqueue_many("mail.send", [b""] * 500)
        report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT COUNT(*) FROM palm_tasks")
        with task_transaction(opened, "palm") as tx:
            tx.run(lanes.scan(tx))
        assert claim() == (500, 500)
        client.enqueue("mail.send")
        lanes.poll()
        assert claim() == (1, 1)

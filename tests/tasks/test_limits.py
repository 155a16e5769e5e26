"""`limit=` in the simulator. The model checks it under faults."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from itertools import pairwise

import psycopg
import pytest

import palm
from palm.errors import BadRequest
from palm.journal.pool import PooledJournal
from palm.journal.urls import open_journal
from palm.tasks import blocking
from palm.tasks.dispatch.claims import Claims
from palm.tasks.dispatch.outcomes import Finished
from palm.tasks.records import Lane, queue_for
from palm.tasks.requests import NewTask, request_for
from palm.tasks.table import TaskTable
from palm.tasks.transaction import MAX_SWEEP_TASKS, task_transaction
from palm.testing import Simulation
from tests.tasks.steps import SPANS, Steps, now, started
from tests.tasks.table_dispatcher import MemoryDatabase, TableDispatcher

ROWS_READ = (
    "SELECT SUM(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE oid = 'palm_tasks'::regclass "
    "OR oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = 'palm_tasks'::regclass)"
)


def most_at_once() -> int:
    return max(sum(other.start <= span.start < other.end for other in SPANS) for span in SPANS)


@pytest.mark.parametrize(("limit", "count"), [(1, 3), (3, 8), (50, 110)])
def test_tasks_of_a_key_fill_its_limit_and_start_in_order(steps_sim: Simulation, limit: int, count: int) -> None:
    tasks = steps_sim.client().enqueue_many("steps.run", [2] * count, key="tenant", limit=limit)
    steps_sim.run(7)
    starts = [span.start for span in sorted(SPANS)]  # generated ids are in order
    assert len(starts) == count and most_at_once() == limit
    assert all(first < second + 0.001 for first, second in pairwise(starts))  # one claim starts several at once
    assert tasks[-1].state == "done" and tasks[0].info().limit == limit


def test_task_without_a_limit_runs_alone(steps_sim: Simulation) -> None:
    client, began = steps_sim.client(), now()
    for limit in 3, 3, None, 3, 2, 3:
        client.enqueue("steps.run", 10, key="tenant", limit=limit)
    steps_sim.run(45)
    assert [(span.start - began) // 10 for span in SPANS] == [0, 0, 1, 2, 2, 3]


@pytest.mark.parametrize("first", [{"delay": 3}, {"priority": -9}, {"after": "parent"}])
def test_no_later_task_overtakes_one_that_has_not_started(steps_sim: Simulation, first: dict) -> None:
    client = steps_sim.client()
    client.enqueue("steps.block", 2, id="parent")
    client.enqueue("steps.note", 0, id="first", key="tenant", limit=3, **first)
    client.enqueue("steps.run", 0, id="second", key="tenant", limit=3).result()
    assert started() == ["first", "second"]


def test_cancelled_task_keeps_its_slot_until_its_function_returns(steps_sim: Simulation) -> None:
    client = steps_sim.client()
    first, _, third = client.enqueue_many("steps.run", [5, 20, 0], key="tenant", limit=2)
    steps_sim.run(1)
    assert first.cancel()
    with pytest.raises(palm.WaitTimeout, match="earlier task with the key 'tenant', which has a limit of 2"):
        third.result(timeout=1)
    third.result()
    assert 0 <= SPANS[2].start - SPANS[0].end < 0.1


@pytest.mark.parametrize("options", [{"key": "small", "limit": 3}, {"key": "small"}, {}])
def test_backlogs_of_other_tenants_do_not_hold_up_a_task(steps_sim: Simulation, options: dict) -> None:
    """The server has one slot, and each of the other tenants always has an older task that is ready."""
    client = steps_sim.client()
    for tenant in "large", "huge":
        client.enqueue_many("steps.block", [1] * 100, key=tenant, limit=3)
    steps_sim.run(2)
    client.enqueue("steps.block", 0, **options).result(timeout=10)


@pytest.mark.parametrize(("tenants", "limit"), [(12, 25), pytest.param(150, 3, marks=pytest.mark.long)])
@pytest.mark.parametrize("options", [{"key": "small", "limit": 3}, pytest.param({}, marks=pytest.mark.long)])
def test_every_tenant_has_a_turn_in_each_round(tenants: int, limit: int, options: dict) -> None:
    """Together, the tenants have more ready tasks than a claim could look through."""
    with Simulation(seed=1) as sim:
        client, one_round = sim.client(), tenants * limit
        for tenant in range(tenants):
            ids = [f"{tenant}/{index}" for index in range(4 * limit)]
            client.enqueue_many("steps.note", [0] * len(ids), ids=ids, key=tenant, limit=limit)
        client.enqueue("steps.note", 0, id="small/0", **options)
        sim.serve(Steps, name="steps")
        while len(SPANS) < 2 * one_round:
            sim.run(0.1)
    assert len({id.partition("/")[0] for id in started()[: 2 * one_round]}) == tenants + 1


@pytest.mark.usefixtures("concurrent_writer")
def test_claim_in_turn_reads_few_rows_of_many_tenants(postgres_url: str) -> None:
    with palm.Client(journal=postgres_url) as client, closing(open_journal(postgres_url)) as journal:
        client.enqueue_many("mail.other", [b""] * 1_000)
        client.enqueue_many("mail.send", [b""] * 1_000, key="any", limit=3)
        with journal.transaction() as tx:  # as if each had its own key, and the newest had waited longest
            tx.execute("UPDATE palm_tasks SET state = 'ready', is_blocked = 0, key = id, due_at = 2000 - number")
            tx.execute("UPDATE palm_tasks SET due_at = 0 WHERE key_limit IS NULL")
        claims, lane = Claims("palm", "mail", "me"), Lane(queue_for("mail.send", 0).key)
        with task_transaction(journal, "palm") as tx:
            claims.plain_turn_at[lane] = tx.now
            [(before,)] = tx.execute(ROWS_READ)
            assert tx.run(claims.select_next(tx, "number", lane, 0, 2)) == [(2_000,), (1_999,)]
            assert tx.execute(ROWS_READ)[0][0] - before < 20


@pytest.mark.usefixtures("concurrent_writer")
def test_queueing_snoozed_tasks_reads_few_rows_of_a_backlog(postgres_url: str) -> None:
    with palm.Client(journal=postgres_url) as client, closing(open_journal(postgres_url)) as journal:
        client.enqueue_many("mail.other", [b""] * 2_000)
        client.enqueue_many("mail.send", [b""] * 2_000, delay=3600)  # ready ones would leave dead entries in the lane
        client.enqueue_many("mail.send", [b""] * 2_000)
        with journal.transaction() as tx:  # the first half has snoozed, and was due before the second half came
            snoozed = "state = 'scheduled', started_at = 1, due_at = 5000 - number, not_before = 5000 - number"
            tx.execute(f"UPDATE palm_tasks SET {snoozed} WHERE number BETWEEN 2001 AND 4000")
        dispatcher = TableDispatcher(journal, "palm", "mail", "me")
        dispatcher.work()
        with dispatcher.transaction() as tx:
            [(before,)] = tx.execute(ROWS_READ)
            dispatcher.timer.queue_snoozed(tx)
            assert tx.run(blocking.servers_past_deadline(tx)) == []
            assert tx.execute(ROWS_READ)[0][0] - before < 300
            assert tx.execute("SELECT MIN(number) FROM palm_tasks WHERE state = 'ready' AND number > 2000") == [(4000,)]


def sqlite_steps_for_tasks_among(tenants: int) -> int:
    """Count the instructions that SQLite runs to claim, finish and settle five tasks with a limit."""
    database = MemoryDatabase()
    with closing(PooledJournal(database)) as journal:
        TaskTable(journal, "palm").add(request_for("mail.send", key="any", limit=3), [NewTask("", "", b"")] * tenants)
        database.raw.execute(
            "UPDATE palm_tasks SET state = 'ready', due_at = enqueued_at, is_blocked = 0, needs_check = 0, key = id"
        )
        dispatcher = TableDispatcher(journal, "palm", "mail", "me")
        dispatcher.work()
        steps = []
        database.raw.set_progress_handler(lambda: steps.append(1), 1)
        for _ in range(5):
            with dispatcher.transaction() as tx:
                [claim] = tx.run(dispatcher.lanes.claim(tx, Lane(queue_for("mail.send", 0).key), 1))
                ended = tx.run(
                    dispatcher.claims.record(tx, [Finished(claim, (b"",), "", 1, False)], lambda lane: "mail")
                )
            dispatcher.settle(ended)
            dispatcher.work()
    return len(steps)


def test_task_with_a_limit_costs_sqlite_the_same_however_many_are_ready() -> None:
    assert sqlite_steps_for_tasks_among(1_000) < 1.1 * sqlite_steps_for_tasks_among(20)


@pytest.mark.parametrize("has_ids", [False, True])
def test_new_task_does_not_wait_until_another_keys_backlog_has_been_checked(has_ids: bool) -> None:
    with Simulation(seed=1) as sim:
        client, count = sim.client(), 5 * MAX_SWEEP_TASKS
        client.enqueue_many("steps.run", [60] * count, ids=range(count) if has_ids else None, key="large", limit=3)
        client.enqueue("steps.note", 0, id="small", key="small")
        database, unchecked = sim.journal._connection._raw, "SELECT COUNT(*) FROM palm_tasks WHERE needs_check = 1"
        assert database.execute(unchecked).fetchone() == (count + 1 if has_ids else 6,)
        sim.serve(Steps, name="steps")
        while "small" not in started():
            sim.run(0.005)
        assert bool(database.execute(f"{unchecked} AND started_at IS NULL").fetchone()[0]) == has_ids


def test_later_backlog_without_a_limit_does_not_hold_up_a_tenant(steps_sim: Simulation) -> None:
    client = steps_sim.client()
    tasks = client.enqueue_many("steps.block", [1] * 6, key="tenant", limit=2)
    steps_sim.run(0.5)
    client.enqueue_many("steps.block", [1] * 100)
    tasks[-1].result(timeout=15)


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"limit": 2}, "limit needs a key"),
        *(({"key": "k", "limit": n}, "from 1 to 10,000") for n in (0, True, 2.5, 10_001)),
    ],
)
def test_invalid_limit_is_refused(steps_sim: Simulation, options: dict, complaint: str) -> None:
    with pytest.raises(BadRequest, match=complaint):
        steps_sim.client().enqueue("steps.run", 0, **options)


@pytest.mark.parametrize("is_analyzed", [False, True])
@pytest.mark.usefixtures("concurrent_writer")
def test_unblocking_reads_no_other_rows_of_a_backlog(postgres_url: str, is_analyzed: bool) -> None:
    with palm.Client(journal=postgres_url) as client, closing(open_journal(postgres_url)) as journal:
        client.enqueue("mail.send", key="small", limit=3)
        for _ in range(12):  # PostgreSQL may keep the plans that it makes for this small table
            blocking.settle(partial(task_transaction, journal, "palm"), [1])
        client.enqueue_many("mail.send", [b""] * 4_000, key="large", limit=3)
        if is_analyzed:
            with psycopg.connect(postgres_url, autocommit=True) as admin:
                admin.execute("ANALYZE palm_tasks")
        with task_transaction(journal, "palm") as tx:
            [(before,)] = tx.execute(ROWS_READ)
            blocking.advance(tx, [1, 2])
            blocking._follow_up(tx, [1, 2])
            assert tx.execute(ROWS_READ)[0][0] - before < 750  # mostly the dead entries that `settle` has left
        assert sum(not info.is_blocked for info in client.tasks(limit=5_000)) == 4

"""`expires=`, `key=`, `after=`, `overlap=`, pausing and bulk operations, in the simulator."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from random import Random

import pytest

import palm
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.tasks import counts
from palm.tasks.table import TaskTable
from palm.testing import Simulation, simulate
from tests.support.examples import seeds
from tests.tasks.steps import BROKEN, SPANS, Steps, on_table, started


@pytest.fixture
def sim(steps_sim: Simulation) -> Simulation:
    return steps_sim


def test_task_that_has_not_started_in_time_fails(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue("steps.block", 20)
    sim.run(1)
    late = [
        client.enqueue("steps.block", 0, expires=5),
        client.enqueue("steps.note", 0, expires=5),
        client.enqueue("steps.run", 0, expires=5, delay=60),
        client.enqueue("nobody.home", expires=5),
    ]
    timely = client.enqueue("steps.run", 10, id="timely", expires=5)
    for task in late:
        with pytest.raises(palm.DeadlineExpired, match="expired before it could start"):
            task.result()
    assert 6 <= sim.now < 7.2 and timely.result() == b"10.0"
    late[2].replay()
    sim.run(15)
    assert started() == ["timely", late[2].id]


def test_task_that_expires_while_the_journal_stalls_does_not_start(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue("steps.note", 0, id="first").result()
    late = client.enqueue("steps.note", 0, delay=0.5, expires=1)
    with sim.journal.transaction():
        sim.run(2)
    with pytest.raises(palm.DeadlineExpired):
        late.result()
    assert started() == ["first"]


def test_retry_of_a_task_that_started_in_time_does_not_expire(sim: Simulation) -> None:
    BROKEN.add("a")
    task = sim.client().enqueue("steps.retry", 0, id="a", expires=1)
    sim.at(1, BROKEN.clear)
    assert task.result() == b"0.0"


def test_tasks_with_one_key_keep_their_order_through_retries_and_priorities(sim: Simulation) -> None:
    client = sim.client()
    BROKEN.add("a")
    sim.at(2, BROKEN.clear)
    client.enqueue("steps.retry", 1, id="a", key=7)
    second = client.enqueue("steps.run", 1, id="b", key=7, delay=5)
    last = client.enqueue("steps.run", 1, id="c", key="7", priority=9)
    client.enqueue("steps.run", 1, id="other", key=8).result()
    with pytest.raises(palm.WaitTimeout, match="earlier task with the key '7'"):
        second.result(timeout=0)
    last.result()
    assert [id for id in started() if id != "other"] == ["a", "a", "b", "c"] and 7 <= sim.now < 7.1


@pytest.mark.parametrize("route", ["steps.poll", "steps.produce"])
def test_running_task_with_a_key_sees_that_it_is_cancelled(sim: Simulation, route: str) -> None:
    client = sim.client()
    first, second = client.enqueue(route, 50, id="a", key="k"), client.enqueue("steps.run", 0, id="b", key="k")
    sim.run(1.5)
    first.cancel()
    second.result()
    assert started() == ["a", "b"] and SPANS[0].end <= SPANS[1].start < 3


def test_replayed_task_waits_for_its_key(sim: Simulation) -> None:
    BROKEN.add("a")
    first, _, last = sim.client().enqueue_many("steps.run", [1, 5, 1], ids=["a", "b", "c"], key="k")
    sim.run(2)
    first.replay()
    last.result()
    assert started() == ["a", "b", "a", "c"] and all(one.end <= two.start for one, two in pairwise(SPANS))


def test_failure_of_a_parent_is_named_and_its_replay_revives_the_dependents(sim: Simulation) -> None:
    client = sim.client()
    BROKEN.update("ab")
    parts = client.enqueue_many("steps.run", [1, 2, 9], ids=["a", "b", "c"])
    join = client.enqueue("steps.run", 0, id="join", after=parts)
    last = client.enqueue("steps.run", 0, id="last", after="join")
    with pytest.raises(palm.WaitTimeout, match="waiting for 3 of the tasks in its after="):
        join.result(timeout=0.5)
    with pytest.raises(palm.DependencyFailed, match="task 'last' did not run, because task 'join' failed"):
        last.result()
    assert join.info().error.task_id == "a" and sim.now < 1.1
    sim.run(2)
    BROKEN.clear()
    parts[0].replay()
    assert join.info().error.task_id == "b"
    parts[1].replay()
    assert last.result() == b"0.0" and started()[3:] == ["a", "b", "join", "last"] and SPANS[-2].start > 9


def test_parents_may_be_done_short_lived_deleted_or_missing(sim: Simulation) -> None:
    client = sim.client()
    done = client.enqueue("steps.run", 0)
    done.result()
    short_lived, deleted = client.enqueue("steps.run", 1, keep=0), client.enqueue("steps.run", 0, id="x", delay=9)
    fine = client.enqueue("steps.run", 0, after=[done, short_lived, short_lived.id], delay=6)
    orphan = client.enqueue("steps.run", 0, after=deleted)
    deleted.delete()
    client.enqueue("steps.run", 0, id="x")
    with pytest.raises(palm.DependencyFailed, match="task 'x' does not exist"):
        orphan.result()
    with pytest.raises(palm.NoSuchTask, match="'typo'"):
        client.enqueue("steps.run", 0, id="never", after=[done, "typo"])
    assert fine.result() == client.enqueue("steps.run", 0, after=[]).result() == b"0.0" and sim.now > 6
    assert "never" not in [info.id for info in client.tasks()]


@pytest.mark.parametrize("count", [50, pytest.param(10_000, marks=pytest.mark.long)])
def test_function_enqueues_a_fan_in(sim: Simulation, count: int) -> None:
    client = sim.client()
    join = client.task(client.enqueue("steps.fan_out", count).result(returns=str))
    join.result(timeout=120)  # each task takes a second, and 100 run at once
    assert len(SPANS) == count + 1 and SPANS[-1].id == "join" and SPANS[-1].start >= max(s.end for s in SPANS[:-1])


def test_schedule_without_overlap_skips_firings(sim: Simulation) -> None:
    client = sim.client()
    schedule = client.every("*/4 * * * * *", "steps.run", 9, overlap=False)
    sim.run(30)
    assert [round(span.start) for span in SPANS] == [4, 16, 28]
    assert [one.overlap for one in client.schedules()] == [False] and client.unschedule(schedule.name)


def test_paused_tasks_wait_until_they_are_resumed(sim: Simulation) -> None:
    client = sim.client()
    on_table(client, TaskTable.pause, "steps.run")
    paused, expiring = client.enqueue("steps.run", 0, id="paused"), client.enqueue("steps.run", 0, expires=60)
    client.enqueue("steps.note", 0, id="free").result()
    sim.restart("steps[0]")
    with pytest.raises(palm.WaitTimeout, match="palm tasks resume steps.run"):
        paused.result(timeout=5)
    assert on_table(client, TaskTable.resume, "step") == [] and on_table(client, TaskTable.resume, "steps") == [
        "steps.run"
    ]
    expiring.result(timeout=0.1)
    assert started() == ["free", "paused", expiring.id]


def test_tasks_are_filtered_grouped_and_cancelled_in_bulk(sim: Simulation) -> None:
    client = sim.client()
    BROKEN.update("abc")
    client.enqueue_many("steps.run", [0] * 3, ids=["a", "b", "c"])
    client.enqueue_many("steps.note", [0] * 2, expires=0, delay=1)
    client.enqueue_many("steps.run", [30] * 4, key="k")
    client.enqueue("steps.note", 0, id="kept", delay=60)
    sim.run(3)
    groups = on_table(client, counts.error_groups)
    assert [group[:3] for group in groups] == [
        ("steps.run", "ConnectionError: down", 3),
        ("steps.note", "DeadlineExpired: the task expired before it could start", 2),
    ]
    assert on_table(client, TaskTable.cancel_all, "waiting", None, "steps.run") == (3, 0)
    assert [info.id for info in on_table(client, TaskTable.latest, "waiting", None, 9, "note")] == ["kept"]
    assert len(client.tasks("running")) == 1 and on_table(client, TaskTable.cancel_all) == (2, 0)


@pytest.mark.parametrize("seed", seeds(30))
def test_options_hold_under_crashes_of_workers_and_of_the_journal(seed: int) -> None:
    random = Random(seed)
    with simulate(Steps, name="steps", instances=2, seed=seed) as sim:
        client = sim.client()
        keyed = [client.enqueue("steps.retry", 0.5, id=f"{n % 2} {n:02}", key=n % 2) for n in range(20)]
        parts = client.enqueue_many("steps.retry", [random.uniform(0, 6) for _ in range(8)])
        join = client.enqueue("steps.run", 0, id="join", after=parts)
        late = client.enqueue("steps.run", 0, id="late", after=join, expires=1)
        on_table(client, TaskTable.pause, "steps.note")
        client.enqueue("steps.note", 0, id="paused")
        client.every("* * * * * *", "steps.run", 2.5, name="tick", overlap=False)
        BROKEN.update([keyed[0].id, parts[0].id])
        sim.at(1.5, BROKEN.clear)
        kills = sorted(random.uniform(0, 14) for _ in range(3))
        for at in kills:
            sim.at(at, partial(sim.restart, f"steps[{random.randrange(2)}]"))
        for _ in range(20):
            sim.at(random.uniform(0, 20), partial(sim.journal_down, random.choice([0.002, 0.05, 1])))
        for task in *keyed, join:
            task.result(timeout=200)
        sim.run(max(0, 35 - sim.now))  # a takeover may have to wait for the last outage, and then takes up to 9 s
        assert isinstance(late.info().error, palm.DeadlineExpired) and {"late", "paused"}.isdisjoint(started())
        for prefix in "0 ", "1 ", "tick@":
            spans = [span for span in SPANS if span.id.startswith(prefix)]
            assert len(spans) > 1 and [span.id for span in spans] == sorted(span.id for span in spans)
            assert all((one.end or one.start) <= two.start for one, two in pairwise(spans))
        assert min(span.start for span in SPANS if span.id == "join") + 0.001 >= sim_seconds(parts)


def sim_seconds(tasks: list[palm.Task]) -> float:
    """Return when the last of the tasks was recorded as finished."""
    return max(task.info().finished_at for task in tasks) - EPOCH_NS / 1e9

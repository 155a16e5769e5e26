"""The default limit on the tasks of an `async def` function, in the simulator."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Iterator

import pytest

import palm
from palm.tasks import counts, explanations
from palm.tasks.dispatch import local_runner
from palm.testing import Simulation, simulate
from tests.tasks.steps import on_table
from tests.tasks.test_claims import Fork, Shop, serve_without_journal

RUNNING, PEAK = Counter[str](), Counter[str]()


class Reports(palm.RegisteredServer):
    async def _work(self, name: str, seconds: float) -> None:
        RUNNING[name] += 1
        PEAK[name] = max(PEAK[name], RUNNING[name])
        await asyncio.sleep(seconds)
        RUNNING[name] -= 1

    async def build(self, seconds: float) -> None:
        await self._work("build", seconds)

    @palm.function(retries=1, timeout=100, rate="5000/s")
    async def send(self, seconds: float) -> None:
        await self._work("send", seconds)

    @palm.function(concurrency=150)
    async def limited(self, seconds: float) -> None:
        await self._work("limited", seconds)

    async def descend(self, depth: int) -> None:
        if not depth:
            return await self._work("descend", 1)
        child = await self.aenqueue("reports.descend", depth - 1)
        await asyncio.wait_for(child.result(), 50)

    async def branch(self, way: str) -> None:
        if not way:
            return
        child = await self.aenqueue("reports.branch", "")
        if way == "gather":
            await asyncio.gather(child.result(), child.results())
        else:
            await asyncio.wait([asyncio.create_task(child.result())])

    async def delegate(self, seconds: float) -> None:
        await (await self.aenqueue("reports.build", seconds)).result()


@pytest.fixture
def sim() -> Iterator[Simulation]:
    RUNNING.clear()
    PEAK.clear()
    with simulate(Reports, name="reports", seed=1) as simulation:
        yield simulation


def why(client: palm.Client) -> str:
    return on_table(client, lambda table: explanations.explain_backlog(table, counts.backlogs(table)[0]))


@pytest.mark.parametrize("seed", range(3))
def test_bursts_of_any_priorities_fill_the_limit_of_each_function_and_never_exceed_it(sim: Simulation, seed) -> None:
    rng, client = random.Random(seed), sim.client()
    for function in rng.sample(["build", "send", "limited"] * 3, 9):
        payloads = [rng.choice([2, 2.5, 3]) for _ in range(rng.randint(55, 70))]
        client.enqueue_many(f"reports.{function}", payloads, priority=rng.randint(0, 2))
        sim.run(rng.random() / 10)
    sim.run(10)
    assert PEAK == {"build": 100, "send": 100, "limited": 150}
    assert {task.state for task in client.tasks(limit=1000)} == {"done"}


def test_calls_are_not_limited_and_why_names_the_limit_only_while_tasks_wait_for_it(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue_many("reports.build", [20] * 100)
    sim.run(5)
    assert "limit" not in why(client)
    waiting = client.enqueue("reports.build", 1)
    with pytest.raises(palm.WaitTimeout, match="reports.build is at the limit of 100 tasks"):
        waiting.result(0.3)
    assert "reports.build is at the limit of 100 tasks at once" in why(client)
    client.call("reports.build", 0.1, timeout=1)
    assert PEAK["build"] == 101
    sim.run(25)
    assert waiting.state == "done" and "limit" not in why(client)


def test_free_places_go_to_the_highest_priority_but_starve_no_other(sim: Simulation) -> None:
    client = sim.client()
    client.enqueue_many("reports.build", [5 + index for index in range(100)])
    sim.run(1)
    low = client.enqueue("reports.build", 900)
    high = client.enqueue_many("reports.build", [900] * 30, priority=1)
    sim.run(7)
    assert (high[0].state, low.state) == ("running", "waiting")
    sim.run(10)
    assert (high[-1].state, low.state) == ("waiting", "running")


def test_tasks_that_await_tasks_of_their_own_function_do_not_count(sim: Simulation, monkeypatch) -> None:
    monkeypatch.setattr(local_runner, "MAX_LANE_TASKS", 105)
    parents = sim.client().enqueue_many("reports.descend", [1] * 110)
    sim.run(8)
    assert {task.state for task in parents} == {"done"} and PEAK["descend"] == 100


@pytest.mark.parametrize("way", ["gather", "create_task"])
def test_task_that_awaits_through_an_asyncio_task_does_not_count(sim: Simulation, way: str) -> None:
    parents = sim.client().enqueue_many("reports.branch", [way] * 110)
    sim.run(5)
    assert {task.state for task in parents} == {"done"}


def test_quick_tasks_are_claimed_ahead_and_slow_ones_behind_them_keep_the_limit(sim: Simulation, monkeypatch) -> None:
    sizes, update = list[int](), local_runner.LocalRunner.update

    def record(runner, answered, claims, *rest) -> None:
        sizes.append(len(claims))
        update(runner, answered, claims, *rest)

    monkeypatch.setattr(local_runner.LocalRunner, "update", record)
    client = sim.client()
    tasks = client.enqueue_many("reports.build", [0.001] * 700 + [10] * 300)
    sim.run(5)
    assert max(sizes) > 200 and PEAK["build"] == 100
    assert Counter(task.state for task in client.tasks(limit=1000)) == {"done": 700, "running": 100, "waiting": 200}
    sim.run(30)
    assert {task.info().attempts for task in tasks[-200:]} == {1} and tasks[-1].state == "done"


def test_backlog_of_quick_tasks_does_not_hold_up_a_higher_priority(sim: Simulation) -> None:
    client = sim.client()
    low = client.enqueue_many("reports.build", [0.02] * 3000)
    sim.run(0.2)
    client.enqueue("reports.build", 0, priority=1).result()
    assert low[-1].state == "waiting"


def test_backlog_of_tasks_that_await_another_function_does_not_start_all_at_once(sim: Simulation, monkeypatch) -> None:
    monkeypatch.setattr(local_runner, "MAX_LANE_TASKS", 105)
    parents = sim.client().enqueue_many("reports.delegate", [5] * 110)
    sim.run(3)
    assert Counter(task.state for task in parents) == {"running": 105, "waiting": 5}


@pytest.mark.parametrize("route", ["post.build", ["fork.forward", [["post.build"], ["shop.forward"]]]])
def test_limit_holds_for_stages_that_are_sent_as_messages(route) -> None:
    RUNNING.clear()
    PEAK.clear()
    with simulate(Shop, name="shop", seed=1) as sim:
        sim.serve(Fork, name="fork")
        serve_without_journal(sim, Reports, "post")
        tasks = sim.client().enqueue_many(route if isinstance(route, list) else ["shop.forward", route], [2] * 130)
        sim.run(15)
        assert {task.state for task in tasks} == {"done"} and PEAK["build"] == 100


def test_wait_is_not_woken_by_tasks_that_finish_before_its_read_begins(sim: Simulation, monkeypatch) -> None:
    """The limit makes tasks finish in many small commits, while a read may be waiting for its thread."""
    client = sim.client()
    client.enqueue("reports.build", 0.1).result()  # from now on, a wait subscribes before its first read
    _, awaited = client.enqueue_many("reports.build", [0.1, 0.9])
    reads, run = list[object](), client._tasks.waits._call

    def run_late(work, *rest):
        yield 0.3
        reads.append(work)
        return (yield from run(work, *rest))

    monkeypatch.setattr(client._tasks.waits, "_call", run_late)
    awaited.result()
    assert len(reads) == 2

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

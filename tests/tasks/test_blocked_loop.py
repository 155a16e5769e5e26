"""A worker whose event loop is blocked leaves async tasks to the others, and tools name the function that blocks it."""

from __future__ import annotations

import asyncio
import random
import threading
import time

import pytest

import palm
from palm.testing import Simulation, simulate
from tests.support.examples_from_seeds import random_examples

BLOCK_S = 20
QUICK = ["notify", "limited", "paced", "timed", "batched"]


def block_loop(seconds: float) -> None:
    """The simulator refuses `time.sleep` in a coroutine, but lets it wait for a thread."""
    thread = threading.Thread(target=time.sleep, args=(seconds,))
    thread.start()
    thread.join()


async def leftover() -> None:
    await asyncio.sleep(0.1)
    block_loop(BLOCK_S)


class Reports(palm.RegisteredServer):
    async def export(self, seconds: float) -> None:
        block_loop(seconds)

    async def export_in_task(self, seconds: float) -> None:
        await asyncio.gather(self.export(seconds))

    async def detach(self, seconds: float) -> None:
        self.task = asyncio.create_task(leftover())

    @palm.function(concurrency=1)
    async def export_alone(self, seconds: float) -> None:
        block_loop(seconds)

    async def spin(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.9)):
            block_loop(0.9)
            await asyncio.sleep(0)

    async def notify(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @palm.function(concurrency=3)
    async def limited(self, seconds: float) -> None: ...

    @palm.function(rate="10/s")
    async def paced(self, seconds: float) -> None: ...

    @palm.function(timeout=2)
    async def timed(self, seconds: float) -> None: ...

    @palm.function(batch=4)
    async def batched(self, items: list[float]) -> list[None]:
        return [None] * len(items)

    def plain(self, seconds: float) -> None:
        time.sleep(seconds)


def details(sim: Simulation) -> list[str]:
    return [status.detail for status in sim.client().survey() if status.state == "busy"]


@random_examples(in_ci=12)
def test_tasks_do_not_wait_for_a_blocked_loop_while_another_worker_is_idle(seed: int) -> None:
    """Whether a task, a call or a leftover coroutine blocks it, and also among workers that take turns."""
    rng = random.Random(seed)
    with simulate(Reports, name="reports", instances=rng.choice([2, 3, 6]), seed=seed) as sim:
        client = sim.client()
        sim.run(rng.uniform(1, 6))
        route = f"reports.{rng.choice(['export', 'export_in_task', 'detach', 'export_alone'])}"
        if rng.random() < 0.5:
            client.enqueue(route, BLOCK_S)
        else:
            client.submit(client.job([BLOCK_S], route))
        sim.run(1.5)
        tasks = []
        for _ in range(10):
            tasks += client.enqueue_many(f"reports.{rng.choice(QUICK)}", [0] * rng.randint(1, 3))
            sim.run(rng.uniform(0, 0.5))
        sim.run(6)
        assert {task.state for task in tasks} == {"done"}
        assert len(details(sim)) == 1, "the loop is still blocked"
        sim.run(BLOCK_S)


def test_lone_worker_runs_plain_tasks_meanwhile_and_async_ones_once_its_loop_turns() -> None:
    with simulate(Reports, name="reports", seed=1) as sim:
        client = sim.client()
        export = client.enqueue("reports.export", BLOCK_S)
        sim.run(3)
        waiting, plain = (
            [client.enqueue(f"reports.{function}", 0) for function in QUICK],
            client.enqueue("reports.plain", 0),
        )
        sim.run(1)
        assert plain.state == "done" and {task.state for task in waiting} == {"waiting"}
        export.result()
        sim.run(0.2)
        assert {(task.state, task.info().attempts) for task in waiting} == {("done", 1)}


def test_request_that_waits_for_its_rate_claims_nothing_once_the_loop_is_blocked() -> None:
    with simulate(Reports, name="reports", seed=1) as sim:
        client = sim.client()
        client.enqueue_many("reports.paced", [0] * 100)
        client.enqueue("reports.export", BLOCK_S)
        while not details(sim):
            sim.run(0.1)
        sim.run(1)
        claimed = len(client.tasks("running"))
        sim.run(5)
        assert len(client.tasks("running")) == claimed < 15
        sim.run(BLOCK_S + 10)
        assert len(client.tasks("done", limit=200)) == 101


@pytest.mark.parametrize("function", ["export", "export_alone"])
def test_lone_worker_loses_no_time_between_blocking_tasks(function: str) -> None:
    with simulate(Reports, name="reports", seed=1) as sim:
        client = sim.client()
        client.enqueue("reports.notify", 0).result()
        began = sim.now
        for task in client.enqueue_many(f"reports.{function}", [2] * 4):
            task.result()
        assert 8 <= sim.now - began < 8.2


def test_busy_loop_that_turns_keeps_claiming() -> None:
    with simulate(Reports, name="reports", seed=1) as sim:
        client = sim.client()
        client.enqueue("reports.spin", BLOCK_S)
        for _ in range(20):
            sim.run(0.3)
            task = client.enqueue("reports.notify", 60)
            sim.run(0.1)
            assert task.state == "running"
        assert not any("blocks" in detail for detail in details(sim))


@pytest.mark.parametrize(
    ("function", "blocker"), [("export", "export"), ("export_in_task", "export_in_task"), ("detach", "leftover")]
)
def test_status_names_the_blocking_code_and_not_the_oldest_message(function: str, blocker: str) -> None:
    with simulate(Reports, name="reports", seed=1) as sim:
        client = sim.client()
        client.submit(client.job([12], "reports.notify"))
        client.submit(client.job([12], "reports.plain"))
        sim.run(2)
        client.enqueue(f"reports.{function}", BLOCK_S)
        sim.run(6)
        [detail] = details(sim)
        assert detail.startswith(f"in {blocker} for 6.") and detail.endswith("which blocks the event loop")
        causes = {running.job.route: running.cause for running in sim.client().running_jobs()}
        assert f"in {blocker} for" in causes["reports.notify"] and not causes["reports.plain"]
        sim.run(BLOCK_S)
        assert details(sim) == []


def test_frozen_process_does_not_count_as_blocked() -> None:
    with simulate(Reports, name="reports", seed=1) as sim:
        sim.client().enqueue("reports.export", 4.5)
        sim.run(0.5)
        sim.freeze("reports[0]", 3.5)
        task = sim.client().enqueue("reports.notify", 60)
        sim.run(3.7)
        assert task.state == "running"

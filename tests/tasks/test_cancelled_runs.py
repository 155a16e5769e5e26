"""The replay of a task that was cancelled while one of its stages was running, in the simulator."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from itertools import product

import pytest

import palm
from palm.messaging.replay_refused import ReplayRefused
from palm.testing import Simulation, simulate

RUNS: list[str] = []


class Shop(palm.RegisteredServer):
    """Each function takes `seconds`. One that `polls` returns "partial" once it sees the cancellation."""

    def first(self, order: dict) -> dict:
        RUNS.append("first")
        return order

    def last(self, result: str) -> str:
        RUNS.append("last")
        return result

    def plain(self, order: dict) -> str:
        RUNS.append("stage")
        for _ in range(round(order["seconds"] * 10)):
            if order["polls"] and self.message.cancelled:
                return "partial"
            time.sleep(0.1)
        return "whole"

    @palm.function(concurrency=2, retries=1)
    def threads(self, order: dict) -> str:
        return self.plain(order)

    @palm.function(process=True)
    def child(self, order: dict) -> str:
        return self.plain(order)

    @palm.function(at_most_once=True)
    def once(self, order: dict) -> str:
        return self.plain(order)

    @palm.function(batch=2)
    def batched(self, orders: list[dict]) -> list[str]:
        return [self.plain(order) for order in orders]

    async def awaits(self, order: dict) -> str:
        RUNS.append("stage")
        await asyncio.sleep(order["seconds"])
        return "partial" if order["polls"] and self.message.cancelled else "whole"

    def nests(self, order: dict) -> str:
        try:
            return self.call("shop.threads", order, returns=str)
        except palm.JobCancelled:
            return "partial"

    def generates(self, order: dict) -> Iterator[str]:
        yield self.plain(order)

    def splits(self, order: dict) -> Iterator[str]:
        yield from "ab"
        self.plain(order)

    def raises(self, order: dict) -> None:
        self.plain(order)
        raise ConnectionError("down")


@pytest.fixture
def sim() -> Iterator[Simulation]:
    RUNS.clear()
    with simulate(Shop, name="shop", seed=1) as simulation:
        yield simulation


def cancelled_in(sim: Simulation, function: str, *later: str, polls: bool = False, seconds: float = 0.8) -> palm.Task:
    task = sim.client().enqueue(["shop.first", f"shop.{function}", *later], {"seconds": seconds, "polls": polls})
    while "stage" not in RUNS:
        sim.run(0.1)
    assert task.cancel()
    return task


FUNCTIONS = "plain", "threads", "child", "once", "batched", "awaits", "nests"


@pytest.mark.parametrize(("function", "wait_s", "later"), list(product(FUNCTIONS, [0, 3], [(), ("shop.last",)])))
def test_stage_that_has_not_seen_the_cancellation_is_not_repeated(sim: Simulation, function, wait_s, later) -> None:
    task = cancelled_in(sim, function, *later)
    sim.run(wait_s)
    assert task.info().is_cancelled and RUNS == ["first", "stage"]
    task.replay()
    assert task.result(returns=str) == "whole" and ["first", "stage", *["last"] * len(later)] == RUNS


@pytest.mark.parametrize(("function", "is_early"), list(product(FUNCTIONS, [False, True])))
def test_stage_that_has_seen_the_cancellation_runs_again_only_if_forced(sim: Simulation, function, is_early) -> None:
    task = cancelled_in(sim, function, "shop.last", polls=True)
    if is_early:  # the function has yet to see it
        task.replay()
    sim.run(3)
    with pytest.raises(ReplayRefused, match="half done.*--no-safe"):
        task.replay()
    assert task.info().is_cancelled and RUNS == ["first", "stage"]
    task.replay(safe=False)
    assert task.result(returns=str) == "whole" and RUNS == ["first", "stage", "stage", "last"]


def test_replay_that_was_forced_before_the_function_returned_runs_it_again(sim: Simulation) -> None:
    task = cancelled_in(sim, "plain", polls=True)
    task.replay(safe=False)
    assert task.result(returns=str) == "whole" and RUNS == ["first", "stage", "stage"]


@pytest.mark.parametrize(("function", "crashes"), [("child", False), ("generates", False), ("once", True)])
def test_stage_that_was_stopped_is_half_done(sim: Simulation, function: str, crashes: bool) -> None:
    task = cancelled_in(sim, function, seconds=5)
    if crashes:
        sim.restart("shop[0]")
    sim.run(15)
    with pytest.raises(ReplayRefused, match="half done"):
        task.replay()


def test_generator_that_has_ended_after_the_cancellation_passes_on_all_its_results(sim: Simulation) -> None:
    task = cancelled_in(sim, "splits", "shop.last")
    sim.run(3)
    task.replay()
    assert task.results(returns=str) == ["a", "b"] and RUNS == ["first", "stage", "last", "last"]


def test_stage_that_has_raised_by_itself_is_replayed(sim: Simulation) -> None:
    task = cancelled_in(sim, "raises")
    sim.run(3)
    task.replay()
    with pytest.raises(palm.HandlerFailed):
        task.result()
    assert RUNS == ["first", "stage", "stage"]


@pytest.mark.parametrize(("wait_s", "later"), list(product([0, 3], [(), ("shop.last",)])))
@pytest.mark.parametrize(("function", "runs"), [("plain", 2), ("once", 1)])
def test_replay_from_the_start_repeats_the_stage_unless_it_is_at_most_once(
    sim: Simulation, function: str, runs: int, wait_s: float, later
) -> None:
    task = cancelled_in(sim, function, *later)
    sim.run(wait_s)
    task.replay(resume=False)
    assert task.result(returns=str) == "whole" and ["first", "stage"] * runs + ["last"] * len(later) == RUNS


def test_task_after_a_half_done_stage_fails_again_if_the_replay_came_too_early(sim: Simulation) -> None:
    task = cancelled_in(sim, "awaits", polls=True, seconds=3)
    dependent = sim.client().enqueue("shop.last", "", after=[task])
    task.replay()
    assert dependent.state == "waiting"
    with pytest.raises(palm.DependencyFailed):
        dependent.result(10)

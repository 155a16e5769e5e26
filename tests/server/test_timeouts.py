"""Functions that exceed their `timeout`: what happens to their message, to their instance, and to a retry."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from itertools import pairwise

import pytest

import palm
from palm import ButterflyServer, HandlerFailed, RegisteredServer
from palm.core.route import RouteText
from palm.testing import Simulation, simulate

TRIES: list[tuple[float, float]] = []
"""When each try of a retried function began and ended."""


@pytest.fixture(autouse=True)
def _forget() -> None:
    TRIES.clear()


class Pages(RegisteredServer):
    """Payloads say for how many seconds a function is stuck."""

    @palm.function(timeout=1)
    def fetch(self, seconds: float) -> float:
        time.sleep(seconds)
        return seconds

    @palm.function(timeout=1, concurrency=2)
    def threaded(self, seconds: float) -> float:
        time.sleep(seconds)
        return seconds

    @palm.function(timeout=1)
    async def stubborn(self, seconds: float) -> float:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.1)
        return seconds

    @palm.function(timeout=1)
    async def polite(self, seconds: float) -> float:
        await asyncio.sleep(seconds)
        return seconds

    def plain(self, message):
        return message


class ParallelPages(ButterflyServer):
    fetch = Pages.fetch


def time_out(sim: Simulation, function: str, seconds: float) -> HandlerFailed:
    with pytest.raises(HandlerFailed) as caught:
        sim.client().call(f"pages.{function}", seconds)
    assert caught.value.kind == "TimeoutError"
    return caught.value


def state(sim: Simulation) -> tuple[str, str]:
    [status] = sim.client().survey()
    return status.state, status.detail


def hang(sim: Simulation) -> str:
    """Why the instance's liveness probe fails, or "" if it passes."""
    return sim.instance("pages[0]").serving.health.hang


@pytest.mark.parametrize(
    ("kind", "route"),
    [(Pages, "pages.fetch"), (Pages, ["front.plain", "pages.fetch"]), (ParallelPages, "pages.fetch")],
    ids=["first stage", "second stage", "worker"],
)
def test_messages_behind_a_hung_call_move_to_another_instance_at_its_timeout(kind: type, route: RouteText) -> None:
    with simulate(kind, name="pages", instances=3) as sim:
        sim.serve(Pages, name="front")
        sim.run(2)
        began = sim.now
        results = list(sim.client().map([1e6, *[0.01] * 39], route, returns=float, errors="yield"))
        assert results.count(0.01) == 39 and sim.now - began < 3


@pytest.mark.parametrize("function", ["fetch", "stubborn"])
def test_instance_is_unhealthy_at_the_timeout_and_hung_after_the_grace_period(function: str) -> None:
    """It recovers from both when the function finally returns."""
    with simulate(Pages, name="pages") as sim:
        time_out(sim, function, 20)
        sim.run(1.1)
        assert state(sim) == ("unhealthy", f"function {function} has not returned after its timeout of 1 s")
        assert not hang(sim)
        sim.run(5)
        assert hang(sim) == f"function {function} has not returned 5 s after its timeout of 1 s"
        sim.run(15)
        assert state(sim) == ("idle", "") and not hang(sim)
        assert sim.client().call(f"pages.{function}", 0, returns=float) == 0


def test_functions_that_do_not_need_the_blocked_thread_keep_running() -> None:
    with simulate(Pages, name="pages") as sim:
        time_out(sim, "fetch", 1e6)
        client = sim.client()
        assert client.call("pages.polite", 0, returns=float) == client.call("pages.threaded", 0, returns=float) == 0
        with pytest.raises(palm.WaitTimeout, match="fetch has not returned"):
            client.call("pages.plain", b"", timeout=3)


def test_one_stuck_thread_of_several_leaves_the_others_working_but_counts_as_hung() -> None:
    with simulate(Pages, name="pages") as sim:
        time_out(sim, "threaded", 1e6)
        assert state(sim) == ("idle", "")
        sim.run(5)
        assert hang(sim) and state(sim)[0] == "unhealthy"
        assert sim.client().call("pages.threaded", 0, returns=float) == 0


def test_cancelled_coroutine_leaves_its_instance_healthy() -> None:
    with simulate(Pages, name="pages") as sim:
        time_out(sim, "polite", 1e6)
        sim.run(10)
        assert state(sim) == ("idle", "") and not hang(sim)


def slow_at_first(server: RegisteredServer, seconds: float) -> int:
    began = time.time()
    time.sleep(seconds if server.message.tries < 3 else 0)
    TRIES.append((began, time.time()))
    return server.message.tries


RETRIED = {"timeout": 0.5, "retries": 2, "retry_on": (ConnectionError, TimeoutError)}


class Rates(RegisteredServer):
    @palm.function(**RETRIED)
    def plain(self, seconds: float) -> int:
        return slow_at_first(self, seconds)

    @palm.function(**RETRIED, concurrency=4)
    def threaded(self, seconds: float) -> int:
        return slow_at_first(self, seconds)

    @palm.function(**RETRIED, batch=4)
    def batched(self, seconds: list[float]) -> list[int]:
        return [slow_at_first(self, seconds[0])]

    @palm.function(**RETRIED, process=True)
    def in_child(self, seconds: float) -> int:
        return slow_at_first(self, seconds)

    @palm.function(**RETRIED)
    async def awaiting(self, seconds: float) -> int:
        began = time.time()
        try:
            await asyncio.sleep(seconds if self.message.tries < 3 else 0)
        finally:
            await asyncio.sleep(0.3)  # slow cleanup, longer than the backoff
            TRIES.append((began, time.time()))
        return self.message.tries

    @palm.function(timeout=0.5, retries=1, retry_on=TimeoutError)
    async def always(self, seconds: float) -> int:
        await asyncio.sleep(seconds)

    @palm.function(timeout=0.5, retries=2, retry_on=OSError)
    def unnamed(self, seconds: float) -> int:
        return slow_at_first(self, seconds)


@pytest.mark.parametrize("function", ["plain", "threaded", "batched", "in_child", "awaiting"])
def test_timeout_is_retried_after_the_earlier_try_has_ended(function: str) -> None:
    """Although a second instance is idle all the time."""
    with simulate(Rates, name="pages", instances=2) as sim:
        assert sim.client().call(f"pages.{function}", 2, returns=int) == 3
    assert len(TRIES) == (1 if function == "in_child" else 3)  # a child is killed before it can note its try
    assert all(earlier[1] <= later[0] for earlier, later in pairwise(sorted(TRIES)))


def test_last_timeout_reaches_the_caller_with_the_number_of_tries() -> None:
    with simulate(Rates, name="pages") as sim:
        assert time_out(sim, "always", 9).text.endswith("(2 tries)")


def test_timeout_is_not_retried_for_a_base_class_of_timeout_error() -> None:
    with simulate(Rates, name="pages") as sim:
        time_out(sim, "unnamed", 2)
        sim.run(10)
    assert len(TRIES) == 1


def test_try_that_never_returns_fails_its_message_after_the_grace_period() -> None:
    with simulate(Rates, name="pages", instances=2) as sim:
        began = sim.now
        assert "not retried, because it is still running" in time_out(sim, "plain", 1e6).text
        assert 5.5 <= sim.now - began < 7

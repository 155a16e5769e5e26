"""Functions with options: how often they run, and when."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import palm
from palm import FateUnknown, RegisteredServer
from palm.scenario.run.simulation import Result, run
from palm.scenario.scenario import load
from palm.sim.history import EntryKind
from palm.testing.simulate import simulate

FUNCTIONS = Path(__file__).parents[2] / "scenarios" / "functions"


def run_of(name: str, seed: int = 3) -> Result:
    return run(load(FUNCTIONS / f"{name}.yaml"), seed)


def test_once_runs_no_message_twice() -> None:
    """Executions are counted at the instances."""
    result = run_of("once")
    assert result.verdict.exit_code == 0 and result.ledger.adds_up and result.ledger.in_flight == 0, result.checks
    entries = result.history.entries
    runs = Counter(entry.sequence for entry in entries if entry.kind is EntryKind.HANDLING and entry.server == "bank")
    assert max(runs.values()) == 1 and len(runs) > 270


class Timed(RegisteredServer):
    """Functions whose timing matters."""

    def __init__(self) -> None:
        self.tries: list[int] = []

    @palm.function(retries=4, backoff=1)
    def fails(self, message: bytes) -> bytes:
        raise ValueError("no")

    @palm.function(concurrency=2)
    def two(self, message: bytes) -> bytes:
        return message

    @palm.function(timeout=1)
    async def stubborn(self, message: bytes) -> bytes:
        """Ignore cancellation."""
        for _ in range(3):
            try:
                await asyncio.sleep(2)
            except asyncio.CancelledError:
                pass
        return message


def served(**how: Any) -> Any:
    return simulate(Timed, name="timed", seed=4, **how)


def test_pauses_between_tries_double() -> None:
    """The pauses are 1, 2, 4 and 8 s, each up to a quarter shorter. The executor is free meanwhile."""
    with served() as sim:
        client = sim.client()
        sim.run(2)
        client.call("timed.two", b"x")
        begin = sim.now
        with pytest.raises(palm.HandlerFailed, match=r"no \(5 tries\)"):
            client.call("timed.fails", b"x")
        assert 0.75 * 15 <= sim.now - begin <= 15.1


def test_no_try_starts_after_the_deadline() -> None:
    """The caller gets the last error before its deadline, with the number of tries."""
    with served() as sim:
        client = sim.client()
        client.call("timed.two", b"x")
        begin = sim.now
        with pytest.raises(palm.HandlerFailed, match=r"no \(3 of 5 tries; its deadline leaves no time for more\)"):
            client.call("timed.fails", b"x", deadline=4)
        assert sim.now - begin < 4


def test_two_threads_take_half_the_time() -> None:
    """Ten one-second messages, two at a time, take five seconds."""
    with served(service_s=1.0) as sim:
        client = sim.client()
        sim.run(2)
        begin = sim.now
        assert sorted(client.map([b"x"] * 10, "timed.two")) == [b"x"] * 10
        assert 5.0 <= sim.now - begin < 5.5


def test_coroutine_that_ignores_cancellation_still_times_out() -> None:
    """Its message fails after a second, and its late result is dropped."""
    with served() as sim:
        client = sim.client()
        sim.run(2)
        begin = sim.now
        with pytest.raises(palm.HandlerFailed, match="ran longer than its timeout of 1 s"):
            client.call("timed.stubborn", b"x")
        assert 1.0 <= sim.now - begin < 1.2
        sim.run(10)


class Once(RegisteredServer):
    @palm.function(at_most_once=True)
    def pay(self, message: bytes) -> bytes:
        return message


def test_lost_at_most_once_call_has_unknown_fate() -> None:
    """The error is indefinite."""
    with simulate(Once, name="once", instances=2, seed=2, service_s=5.0) as sim:
        client = sim.client()
        sim.at(3.0, lambda: (sim.crash("once[0]"), sim.crash("once[1]")))
        with pytest.raises(FateUnknown, match="may or may not have run") as caught:
            client.call("once.pay", b"x")
        assert not caught.value.definite

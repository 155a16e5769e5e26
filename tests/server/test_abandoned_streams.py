"""A generator is closed at its next `yield` once nobody is waiting for its results."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator

import pytest

import palm
from palm import ButterflyServer, DeadlineExpired, RegisteredServer
from palm.core.route import RouteText
from palm.testing import simulate

CLOSED_AFTER: list[int] = []


def count() -> Iterator[bytes]:
    number = 0
    try:
        for number in range(1_000):
            time.sleep(0.05)
            yield b"%d" % number
    except GeneratorExit:
        CLOSED_AFTER.append(number)
        raise


class Counter(RegisteredServer):
    def plain(self, message):
        yield from count()

    def typed(self, message: bytes) -> Iterator[int]:
        self.kept = (int(number) for number in count())  # a reference that would outlive the call
        return self.kept

    async def awaiting(self, message: bytes) -> AsyncIterator[int]:
        number = 0
        try:
            for number in range(1_000):
                await asyncio.sleep(0.05)
                yield number
        finally:
            await asyncio.sleep(0.01)
            CLOSED_AFTER.append(number)

    @palm.function(concurrency=2, retries=2)
    def threaded(self, message):
        yield from count()

    @palm.function(at_most_once=True)
    def once(self, message):
        yield from count()

    @palm.function(process=True)
    def in_child(self, message):
        try:
            yield from count()
        finally:
            self.has_cleaned_up = True

    @palm.function(process=True)
    def cleans_up_slowly(self, seconds):
        try:
            yield from count()
        finally:
            time.sleep(float(seconds))
            self.has_cleaned_up = True

    @palm.function(process=True)
    def is_same_child(self, message):
        return b"%d" % hasattr(self, "has_cleaned_up")

    def echo(self, message):
        return message


class Counters(ButterflyServer):
    plain, echo = Counter.plain, Counter.echo


@pytest.fixture(autouse=True)
def _forget() -> None:
    CLOSED_AFTER.clear()


@pytest.mark.parametrize(
    ("kind", "route"),
    [
        *((Counter, f"counter.{name}") for name in ("plain", "typed", "awaiting", "threaded", "once")),
        (Counter, ["counter.echo", "counter.plain"]),
        (Counters, "counter.plain"),
    ],
    ids=str,
)
def test_generator_is_closed_when_its_caller_leaves(kind: type, route: RouteText) -> None:
    """Its cleanup runs within a few yields, it is not run again, and nothing stays open."""
    with simulate(kind, name="counter", instances=2) as sim:
        results = sim.client().stream(route, b"")
        assert [next(results) for _ in range(3)] == [b"0", b"1", b"2"]
        results.close()
        sim.run(60)
        [number] = CLOSED_AFTER
        assert number < 10 and sim.left_open() == []


def test_child_process_survives_an_abandoned_stream() -> None:
    """Killing it would make the next caller wait until a new child has loaded its model."""
    with simulate(Counter, name="counter") as sim:
        results = sim.client().stream("counter.in_child", b"")
        assert len([next(results) for _ in range(40)]) == 40
        results.close()
        assert sim.client().call("counter.is_same_child", b"") == b"1"
        assert len(CLOSED_AFTER) == 1


@pytest.mark.parametrize(("cleanup_s", "survives"), [(b"3", b"1"), (b"20", b"0")])
def test_child_process_gets_five_seconds_to_clean_up(cleanup_s: bytes, survives: bytes) -> None:
    with simulate(Counter, name="counter") as sim:
        results = sim.client().stream("counter.cleans_up_slowly", cleanup_s)
        assert len([next(results) for _ in range(40)]) == 40
        results.close()
        sim.run(30)
        assert sim.client().call("counter.is_same_child", b"") == survives


def test_generator_is_closed_at_its_deadline() -> None:
    with simulate(Counter, name="counter") as sim:
        with pytest.raises(DeadlineExpired):
            list(sim.client().stream("counter.plain", b"", deadline=1))
        sim.run(1)
        [number] = CLOSED_AFTER
        assert 15 < number < 25

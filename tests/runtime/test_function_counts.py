"""The counts that instances report for their functions, in the simulator."""

from __future__ import annotations

import asyncio
import time

import pytest

import palm
from palm.core.message import FunctionCounts
from palm.testing import simulate


class Kinds(palm.RegisteredServer):
    def plain(self, message: bytes) -> bytes:
        time.sleep(0.1)
        return message

    async def awaits(self, message: bytes) -> bytes:
        await asyncio.sleep(0.1)
        return message

    @palm.function(concurrency=2)
    async def awaits_concurrently(self, message: bytes) -> bytes:
        return await self.awaits(message)

    @palm.function(concurrency=2)
    def threaded(self, message: bytes) -> bytes:
        time.sleep(0.1)
        return message

    @palm.function(batch=4)
    def together(self, messages: list[bytes]) -> list[bytes]:
        time.sleep(0.1)
        return messages

    @palm.function(batch=4, process=True)
    def batched_in_child(self, messages: list[bytes]) -> list[bytes]:
        return self.together(messages)

    @palm.function(retries=1, backoff=1.0)
    def again(self, message: bytes) -> bytes:
        if self.message.tries == 1:
            raise ValueError("once more")
        return message


@pytest.mark.parametrize(
    ("function", "ran_s", "waited_s"),
    [
        ("plain", 0.4, 0.3),  # the instance holds one message besides the one that runs
        ("awaits", 0.4, 0.0),
        ("awaits_concurrently", 0.4, 0.1),  # two at a time
        ("threaded", 0.4, 0.1),
        ("together", 0.4, 0.0),
        ("batched_in_child", 0.4, 0.0),
        ("again", 0.0, 0.0),  # the pause between tries is spent in the client
    ],
)
def test_time_is_split_into_queue_time_and_function_time(function: str, ran_s: float, waited_s: float) -> None:
    """Four messages arrive together, for each way of running a function."""
    with simulate(Kinds, name="kinds", seed=1) as sim:
        client = sim.client(timeout=60)
        assert len(list(client.map([b"1"] * 4, f"kinds.{function}"))) == 4
        (standing,) = client.survey()
        counts = {one.name: one for one in standing.functions or ()}
        of = counts.pop(function)
        assert (of.ended, of.failed, of.in_flight, sum(of.by_length)) == (4, 0, 0, 4)
        assert of.ran_us / 1e6 == pytest.approx(ran_s, abs=0.05)
        assert (of.took_us - of.ran_us) / 1e6 == pytest.approx(waited_s, rel=0.3, abs=0.05)
        assert len(counts) == 6 and all(other == FunctionCounts(name) for name, other in counts.items())


class Fails(palm.RegisteredServer):
    def plain(self, message: bytes) -> bytes:
        raise ValueError("it is\nodd")

    @palm.function(batch=4)
    def together(self, messages: list[bytes]) -> list[bytes]:
        raise KeyError("gone")


def test_the_last_error_includes_its_source_location() -> None:
    """It is a single line, and comes with its age."""
    with simulate(Fails, name="fails", seed=1) as sim:
        client = sim.client(timeout=60)
        for function, expected in (("plain", "ValueError: it is odd"), ("together", "KeyError: 'gone'")):
            job = client.job([b"1", b"2"], f"fails.{function}", errors="yield")
            assert len(list(client.submit(job))) == 2
            sim.run(3)
            (standing,) = client.survey()
            (of,) = (one for one in standing.functions or () if one.name == function)
            assert of.failed == 2 and of.error.startswith(f"{__file__}, line ") and of.error.endswith(expected)
            assert 3e6 < of.error_ago_us < 6e6


class Adds(palm.ReduceServer):
    def both(self, one: bytes, other: bytes) -> bytes:
        return b"%d" % (int(one) + int(other))


def test_a_reduction_is_counted_and_says_why_it_failed() -> None:
    """The final merge is counted too."""
    with simulate(Adds, name="adds", seed=1) as sim:
        client = sim.client(timeout=60)
        sim.run(3)
        list(client.submit(client.job([b"1", b"2", b"odd", b"4"], "adds.both", errors="yield")))
        (standing,) = client.survey()
        (of,) = (one for one in standing.functions or () if one.name == "both")
        assert of.ended >= 4 and of.failed == 1 and of.in_flight == 0 and of.took_us < 100_000
        assert "invalid literal for int" in of.error

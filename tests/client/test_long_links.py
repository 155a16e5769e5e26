"""A job's default window grows on a long link, but not because its function is slow."""

from __future__ import annotations

import asyncio

import pytest

import palm
from palm.core.client.window import WINDOW
from palm.testing import simulate

MESSAGES = 30_000


class Echo(palm.RegisteredServer):
    def quick(self, message: bytes) -> bytes:
        return message

    @palm.function(batch=512, concurrency=8)
    async def slow(self, messages: list[bytes]) -> list[bytes]:
        await asyncio.sleep(0.03)
        return messages


@pytest.mark.parametrize(("round_trip_s", "idle_s"), [(0.03, 3), (0.2, 0)])
def test_quick_messages_fill_a_long_link(round_trip_s: float, idle_s: float) -> None:
    with simulate(Echo) as sim:
        client = sim.client()
        sim.inject("slow", link="client -> echo[0]", by=round_trip_s, seconds=60)
        client.call("echo.quick", b"")
        sim.run(idle_s)
        began = sim.now
        assert len(list(client.map([b"x"] * MESSAGES, "echo.quick"))) == MESSAGES
        assert 4 <= (sim.now - began) / round_trip_s <= 18  # a fixed window needs over 30


def test_the_time_of_a_function_is_not_taken_for_the_links() -> None:
    with simulate(Echo) as sim:
        client = sim.client()
        sim.inject("slow", link="client -> echo[0]", by=0.05, seconds=60)
        read = []
        payloads = (read.append(number) or b"x" for number in range(10_000))
        ahead = [len(read) - done for done, _ in enumerate(client.map(payloads, "echo.slow"), 1)]
        assert WINDOW / 2 < max(ahead) <= WINDOW

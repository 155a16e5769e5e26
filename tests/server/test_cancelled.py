"""A long-running function can poll `self.message.cancelled` to learn that its result is no longer wanted."""

from __future__ import annotations

import asyncio
import time

import pytest

import palm
from palm import ButterflyServer, DeadlineExpired, HandlerFailed, RegisteredServer, WaitTimeout
from palm.core.route import RouteText
from palm.testing import simulate

LOOPS = 200
"""The number of polls, 0.1 s apart, that a function makes if it is not cancelled."""


class Long(RegisteredServer):
    poll_counts: list[int] = []
    """The number of polls that each cancelled function made."""

    def plain(self, message):
        for polls in range(LOOPS):
            if self.message.cancelled:
                self.poll_counts.append(polls)
                return None
            time.sleep(0.1)
        return b"whole"

    async def awaits(self, message):
        for polls in range(LOOPS):
            if self.message.cancelled:
                self.poll_counts.append(polls)
                return None
            await asyncio.sleep(0.1)
        return b"whole"

    @palm.function(concurrency=2)
    def threaded(self, message):
        return self.plain(message)

    @palm.function(batch=2)
    def batch(self, messages):
        return [self.plain(message) for message in messages]

    @palm.function(timeout=2)
    def limited(self, message):
        return self.plain(message)


class Many(ButterflyServer):
    plain, poll_counts = Long.plain, Long.poll_counts


def test_function_sees_that_its_job_was_cancelled() -> None:
    """This takes one or two polls, wherever the function runs."""
    Long.poll_counts.clear()
    routes: list[RouteText] = [
        "long.plain",
        "long.awaits",
        "long.threaded",
        "long.batch",
        "many.plain",
        ["long.plain"] * 2,
    ]
    with simulate(Long, name="long") as sim:
        sim.serve(Many, name="many", instances=3)
        client = sim.client()
        for count, route in enumerate(routes, 1):
            job = client.job([b""], route)
            client.submit(job)
            sim.run(2)
            job.cancel()
            sim.run(1)
            assert len(Long.poll_counts) == count and 10 < Long.poll_counts[-1] < 25, route


def test_function_sees_that_its_time_is_up() -> None:
    """The limit can be its own timeout, its message's deadline or its caller's timeout."""
    Long.poll_counts.clear()
    with simulate(Long, name="long") as sim:
        client = sim.client()
        with pytest.raises(HandlerFailed, match="longer than its timeout"):
            client.call("long.limited", b"")
        with pytest.raises(DeadlineExpired):
            client.call("long.plain", b"", deadline=2)
        with pytest.raises(WaitTimeout):
            client.call("long.plain", b"", timeout=2)
        sim.run(1)
    assert len(Long.poll_counts) == 3 and all(10 < polls < 25 for polls in Long.poll_counts)

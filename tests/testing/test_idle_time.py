"""Skipping idle time changes nothing that users can observe."""

from __future__ import annotations

import asyncio
import random
import threading
import time
from functools import partial

import pytest

import palm
from palm import RegisteredServer
from palm.errors import WaitTimeout
from palm.search import idle_time
from palm.search.idle_time import Pace
from palm.testing import Simulation

DAY = 86_400


class Mail(RegisteredServer):
    def __init__(self, log):
        self.seen = log

    def remind(self, name: str) -> str:
        self.seen.append((name, self.store.get("key"), time.time(), time.monotonic()))
        return name

    def in_thread(self, delay: float) -> None:
        threading.Timer(delay, self.remind, ["thread"]).start()

    async def on_loop(self, delay: float) -> None:
        loop = asyncio.get_running_loop()
        loop.call_at(loop.time() + delay, lambda: self.seen.append(("loop", None, time.time(), loop.time())))

    @palm.function(rate="40/h")
    def rarely(self, name: str) -> str:
        return self.remind(name)


def serve(sim, log):
    sim.serve(lambda: Mail(log), name="mail", instances=2)
    return sim.client()


@pytest.mark.parametrize(
    ("wait", "journal"),
    [("run", ""), ("sleep", ""), ("result", ""), pytest.param("run", "postgres", marks=pytest.mark.long)],
)
def test_a_task_that_is_delayed_by_three_days_takes_few_events(wait, journal, monkeypatch):
    with Simulation(seed=3) as sim:
        if journal == "postgres":
            monkeypatch.setenv("PALM_JOURNAL", sim.postgres())
        task = serve(sim, log := []).enqueue("mail.remind", "ann", delay=3 * DAY)
        if wait == "run":
            sim.run(3 * DAY)
        elif wait == "sleep":
            sim.complete(asyncio.sleep(3 * DAY), timeout=4 * DAY)
        else:
            with pytest.raises(WaitTimeout, match=f"after {DAY} s"):
                task.result(timeout=DAY)
            assert sim.now == pytest.approx(DAY, abs=1)
        assert task.result(timeout=3 * DAY) == b"ann"
        assert log[0][3] == pytest.approx(3 * DAY, abs=1) and sim.count("lease-expired") == 0
        assert sim.cluster.world.kernel.events < 20_000  # a full simulation has millions


@pytest.mark.parametrize("seconds", [30.5, 60.5, 61.5, 1000])
def test_complete_returns_when_its_coroutine_ends(seconds):
    with Simulation() as sim:
        serve(sim, [])
        sim.complete(asyncio.sleep(seconds))
        assert sim.now == pytest.approx(seconds, abs=0.1)


def observations(seed):
    """Set timers of every kind at random times, and return what happened when."""
    draw, log = random.Random(seed), []
    moments = draw.sample(range(100, 900, 100), 8)
    with Simulation(seed=seed) as sim:
        client = serve(sim, log)
        client.store("mail").put("key", b"set", ttl=moments.pop() + 50)
        client.call("mail.in_thread", moments.pop())
        client.call("mail.on_loop", moments.pop())
        first = client.enqueue("mail.remind", "task", delay=moments.pop())
        client.enqueue("mail.remind", "next", after=[first])
        client.enqueue("mail.rarely", "rare", delay=moments[0])
        client.enqueue("mail.rarely", "rare", delay=moments.pop(0))
        client.every("*/9 * * * *", "mail.remind", "cron")
        sim.at(moments.pop(), lambda: log.append(("at", None, time.time(), time.monotonic())))
        sim.inject("freeze", who="mail[1]", at=moments.pop(), seconds=2)
        sim.run(950)
        client.call("mail.remind", "end")
        counts = [sim.count(event) for event in ("elected", "lease-expired", "redelivered")]
        return log, counts, sim.idle_time.skipped_ns


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 12))
def test_a_run_with_skips_equals_a_full_simulation(seed, monkeypatch):
    monkeypatch.setattr(idle_time, "Pace", partial(Pace, min_skip_ns=10**10))
    log, counts, skipped_ns = observations(seed)
    monkeypatch.setattr(idle_time, "Pace", partial(Pace, min_skip_ns=10**18))
    full_log, full_counts, full_skipped_ns = observations(seed)
    assert skipped_ns > 200 * 10**9 and full_skipped_ns == 0
    assert counts == full_counts
    assert [entry[:2] for entry in log] == [entry[:2] for entry in full_log]
    for entry, expected in zip(log, full_log, strict=True):
        assert entry[2:] == pytest.approx(expected[2:], abs=0.5, rel=0)

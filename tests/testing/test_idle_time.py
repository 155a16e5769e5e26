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
from palm.search.idle_time import BRISK, Pace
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


def recovery(seed, fault, options, pace):
    """Inject a fault into an idle cluster, and return when it reacted, and how long a later call took."""
    with Simulation(seed=seed, registry={"lease": {"ttl": 5 + 10 * (seed % 2)}}) as sim:
        client = serve(sim, log := [])
        client.store("mail").put("key", b"set")
        client.enqueue("mail.remind", "task", delay=50)
        if fault:
            sim.inject(fault, at=10, **options)
        sim.idle_time.run(60 * 10**9, pace=pace)
        client.call("mail.remind", "end")
        reactions = [
            (entry.kind.value, entry.at / 1e9)
            for entry in sim.cluster.recorder.entries
            if entry.kind.value in ("elected", "deposed", "lease-expired", "registered")
        ]
        return [*reactions, *(((name, value), at) for name, value, _, at in log)], sim.idle_time.skipped_ns


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize(
    ("fault", "options"),
    [
        ("", {}),
        ("crash", {"who": "mail[0]"}),
        ("crash", {"who": "mail[1]"}),
        ("freeze", {"who": "mail[0]", "seconds": 8}),
        ("freeze", {"who": "mail[1]", "seconds": 20}),
    ],
)
def test_brisk_skips_leave_time_for_failure_detection(seed, fault, options):
    events, skipped_ns = recovery(seed, fault, options, BRISK)
    full_events, _ = recovery(seed, fault, options, Pace(10**18))
    assert skipped_ns > (5 if fault else 50) * 10**9
    assert [name for name, _ in events] == [name for name, _ in full_events]
    assert [at for _, at in events] == pytest.approx([at for _, at in full_events], abs=2)

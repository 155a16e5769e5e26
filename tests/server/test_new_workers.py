"""Workers that join late get a share of slow work, whatever the server ran before."""

from __future__ import annotations

import time

import pytest

from palm import ButterflyServer
from palm.testing.simulate import simulate

LATE_WORKERS = ["work[1]", "work[2]", "work[3]"]
MESSAGES, TAKES_S = 80, 0.5


class Work(ButterflyServer):
    def quick(self, message):
        return message

    def slow(self, message):
        time.sleep(TAKES_S)
        return message


@pytest.mark.parametrize("quick", [0, 2000])
def test_new_workers_share_slow_work(quick: int) -> None:
    """There is one worker for a second and four after that. The limit allows for equal shares plus elections."""
    with simulate(Work, name="work", instances=1 + len(LATE_WORKERS)) as sim:
        for name in LATE_WORKERS:
            sim.crash(name)
        sim.run(10)
        client = sim.client(timeout=300)
        assert sum(1 for _ in client.submit(client.job([b""] * quick, ["work.quick"]))) == quick
        began = sim.now
        for name in LATE_WORKERS:
            sim.at(began + 1, lambda name=name: sim.restart(name))  # type: ignore[misc]  # bound for each of them
        assert sum(1 for _ in client.submit(client.job([b""] * MESSAGES, ["work.slow"]))) == MESSAGES
        took_s = sim.now - began
    shared_s = 1 + (MESSAGES * TAKES_S - 1) / 4
    assert took_s < 1.5 * shared_s, f"{took_s:.1f} s, but the ideal is {shared_s:.1f} s"

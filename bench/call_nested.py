"""The latency of `self.call`, measured inside the function that makes the calls."""

from __future__ import annotations

from bench.call import latency
from bench.figures import Figure


def measure(*, smoke: bool, rounds: int) -> Figure:
    return latency("call_nested", "bench.client:times_in", route="front.time_calls", smoke=smoke, rounds=rounds)

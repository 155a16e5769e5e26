"""The latency of sequential calls that each have headers and a trace id of their own."""

from __future__ import annotations

from bench.call import latency
from bench.figures import Figure


def measure(*, smoke: bool, rounds: int) -> Figure:
    return latency("call_traced", "bench.client:echo_traced", smoke=smoke, rounds=rounds)

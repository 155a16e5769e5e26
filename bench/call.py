"""The latency of sequential calls to a function that runs on the function thread, as nearly all real ones do."""

from __future__ import annotations

from bench.echo import latency
from bench.figures import Figure


def measure(*, smoke: bool, rounds: int) -> Figure:
    return latency("call", "bench.client:echo", route="echo.real", smoke=smoke, rounds=rounds)

"""The latency of calls from four threads that share a client. With raw pyzmq, each thread has its own socket."""

from __future__ import annotations

from bench.echo import latency
from bench.figures import Figure


def measure(*, smoke: bool, rounds: int) -> Figure:
    return latency("call_threads", "bench.client:echo", route="echo.real", threads=4, smoke=smoke, rounds=rounds)

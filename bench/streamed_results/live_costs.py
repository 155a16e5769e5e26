"""The memory of a long live stream, and the CPU time of idle ones, beside grpcio. Each has a single round."""

from __future__ import annotations

import time
from collections.abc import Iterator

from bench.harness.figures import Figure
from bench.harness.processes import Fleet, cpu_s, peak_rss_kib
from bench.streamed_results.feed_servers import LIVE, Server, start_grpc, start_palm, start_readers

RESULT_BYTES = 50_000


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    count = 20 if smoke else 4_000
    growth = {side: _peak_mib(side, 10 * count) / _peak_mib(side, count) for side in ("PALM", "grpcio")}
    yield _figure("live_memory", "times the peak memory", growth, 1.1)

    streams, watch_s = (10, 1) if smoke else (1_000, 5)
    shares = {
        "PALM": _idle_percent("PALM async", streams, watch_s),
        "grpc.aio": _idle_percent("grpc.aio", streams, watch_s),
    }
    yield _figure("live_idle", "% of a core", shares, 5)


def _peak_mib(side: str, count: int) -> float:
    """Return the peak memory of a new server and a new reader together."""
    with Fleet() as fleet:
        server = _start(fleet, side)
        readers = start_readers(fleet, {side: server}, "peak_mib", count=count, size_bytes=RESULT_BYTES)
        return readers[side]() + peak_rss_kib(server.pid) / 1024


def _idle_percent(side: str, streams: int, watch_s: float) -> float:
    """Return the server's share of a core."""
    with Fleet() as fleet:
        server = _start(fleet, side)
        fleet.announcing(
            "bench.streamed_results.feed_readers:hold_idle_streams", side=side, address=server.address, streams=streams
        )
        time.sleep(watch_s / 5)  # until the first results are confirmed
        begin, before_s = time.monotonic(), cpu_s([server.pid])
        time.sleep(watch_s)
        return 100 * (cpu_s([server.pid]) - before_s) / (time.monotonic() - begin)


def _start(fleet: Fleet, side: str) -> Server:
    return start_palm(fleet, LIVE) if side.startswith("PALM") else start_grpc(fleet, side)


def _figure(bench: str, unit: str, systems: dict[str, float], limit: float) -> Figure:
    palm = systems["PALM"]
    target = f"at most {limit:g}"
    return Figure(
        bench=bench, unit=unit, palm=palm, raw=None, ratio=None, target=target, met=palm <= limit, systems=systems
    )

"""The throughput of one live stream of large results beside grpcio, on loopback and over a long link."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Figure, by_system
from bench.harness.processes import Fleet
from bench.streamed_results.feed_servers import LIVE, beside_grpc, start_readers, start_sides

SIZES = {"64k": 64 << 10, "1m": 1 << 20}
ROUND_TRIPS_S = {"": 0, "_20ms": 0.02}


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    total_bytes = (4 if smoke else 192) << 20
    for suffix, round_trip_s in ROUND_TRIPS_S.items():
        with Fleet() as fleet:
            servers = start_sides(fleet, LIVE, round_trip_s)
            for name, size_bytes in SIZES.items():
                count = total_bytes // size_bytes
                readers = start_readers(fleet, servers, "mib_per_s", count=count, size_bytes=size_bytes)
                yield beside_grpc(f"live_{name}{suffix}", "MiB/s", by_system(rounds, readers), "at least", 0.8)

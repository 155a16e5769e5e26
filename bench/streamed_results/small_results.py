"""Streams of small results, ordinary and live: their latency and their rate.

The latency and the live rate are compared with grpcio, and the rates of ordinary streams with the previous release.
"""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Figure, among, by_system
from bench.harness.processes import REPOSITORY, Fleet
from bench.harness.release import released_tree
from bench.harness.table import RELEASE
from bench.streamed_results.feed_servers import LIVE, ORDINARY, beside_grpc, start_palm, start_readers, start_sides

NO_SLOWER = 0.9
"""The share of the previous release's rate that counts as equal. It allows for noise."""


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    paced = 5 if smoke else 40
    full_speed = {"count": 1_000, "seconds": 0.01 if smoke else 0.4, "pause_s": 0, "streams": 1}
    many_paced = {"count": 5 if smoke else 100, "seconds": 0.01, "pause_s": 0.01, "streams": 200}
    with Fleet() as fleet:
        servers = start_sides(fleet, LIVE)
        ages = by_system(rounds, start_readers(fleet, servers, "median_age_ms", count=paced))
        yield beside_grpc("live_age", "ms (median)", ages, "at most", 3)
        rates = by_system(rounds, start_readers(fleet, servers, "rows_per_s", **full_speed))
        yield beside_grpc("live_rate", "results/s", rates, "at least", 5)

    with released_tree("palm") as release, Fleet() as fleet:
        servers = start_sides(fleet, ORDINARY)
        ages = by_system(rounds, start_readers(fleet, servers, "median_age_ms", count=paced))
        yield beside_grpc("preview_age", "ms (median)", ages, "at most", 3)

        current = servers["PALM"].address
        released = start_palm(fleet, ORDINARY, package=release).address
        target = "bench.streamed_results.feed_readers:rows_per_s"
        readers = start_readers(fleet, servers, "rows_per_s", **full_speed)
        readers[RELEASE] = fleet.rounds(target, release, side="PALM", address=released, **full_speed)
        yield among("preview_rate", "results/s", by_system(rounds, readers), RELEASE, "at least", NO_SLOWER)

        readers = {
            "PALM": fleet.rounds(target, REPOSITORY, side="PALM async", address=current, **many_paced),
            RELEASE: fleet.rounds(target, release, side="PALM async", address=released, **many_paced),
        }
        yield among("preview_many", "results/s", by_system(rounds, readers), RELEASE, "at least", NO_SLOWER)

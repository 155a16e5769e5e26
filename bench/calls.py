"""Concurrent calls on one `AsyncClient`. The cost per call must not grow when there are ten times as many."""

from __future__ import annotations

from statistics import median

from bench.figures import Figure
from bench.processes import Fleet, ask


def measure(*, smoke: bool, rounds: int) -> Figure:
    sizes = (50, 500) if smoke else (5_000, 50_000)
    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("echo", etcd)
        rates = [
            median(ask("bench.client:calls_at_once", etcd=etcd, calls=calls) for _ in range(rounds)) for calls in sizes
        ]
    usual, tenfold = rates
    return Figure(
        bench="calls",
        unit=f"calls per client CPU second, at {sizes[0]:,} and {sizes[1]:,} at once",
        palm=tenfold,
        raw=None,
        ratio=None,
        target="at least 0.7 of the rate at the smaller size",
        met=tenfold >= 0.7 * usual,
        series=rates,
    )

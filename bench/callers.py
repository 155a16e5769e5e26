"""The calls per second of 64 coroutines that share an `AsyncClient`, as the request handlers of a web server do."""

from __future__ import annotations

from statistics import median

from bench.figures import Figure
from bench.processes import Fleet, ask

CALLERS = 64
MIN_RATE = 32_500


def measure(*, smoke: bool, rounds: int) -> Figure:
    common = {"count": CALLERS, "calls": 640 if smoke else 64_000, "payload_bytes": 100}
    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("echo", etcd)
        rates = [ask("bench.client:callers", etcd=etcd, **common) for _ in range(rounds)]
    return Figure(
        bench="callers",
        unit="calls/s",
        palm=median(rates),
        raw=None,
        ratio=None,
        target=f"at least {MIN_RATE:,}",
        met=median(rates) >= MIN_RATE,
        palm_rounds=rates,
        more=common,
    )

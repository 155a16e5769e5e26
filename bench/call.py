"""The latency of sequential calls to a function, compared with raw pyzmq."""

from __future__ import annotations

from statistics import median, quantiles
from typing import Any

from bench.figures import Figure, alternate, compared
from bench.processes import Fleet, ask

PAYLOAD_BYTES = 100


def measure(*, smoke: bool, rounds: int) -> Figure:
    return latency("call", "bench.client:echo", smoke=smoke, rounds=rounds)


def latency(name: str, client: str, *, smoke: bool, rounds: int, **more: Any) -> Figure:
    """Compare raw pyzmq with the function `client`, which gets `more` and returns the times of its calls."""
    calls, warm_up = (50, 20) if smoke else (3_000, 500)
    tails: dict[str, list[float]] = {"palm": [], "raw": []}

    def p50_us(times_ns: list[int], of: str) -> float:
        tails[of].append(quantiles(times_ns, n=100)[98] / 1e3)
        return median(times_ns) / 1e3

    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("echo", etcd)
        if more.get("route", "").startswith("front."):
            fleet.server("front", etcd)
        (address,) = fleet.announcing("bench.raw:serve_echo", copy=True)
        common = {"calls": calls, "payload_bytes": PAYLOAD_BYTES, "warm_up": warm_up}
        palm, raw = alternate(
            rounds,
            lambda: p50_us(ask(client, etcd=etcd, **common, **more), "palm"),
            lambda: p50_us(ask("bench.raw:echo", address=address, **common), "raw"),
        )
    return compared(
        name,
        "µs (median)",
        palm,
        raw,
        "at most 2.5 of raw's p50",
        lambda _, ratio: ratio <= 2.5,
        calls=calls,
        payload_bytes=PAYLOAD_BYTES,
        palm_p99=round(median(tails["palm"]), 1),
        raw_p99=round(median(tails["raw"]), 1),
    )

"""Throughput of small messages through three servers, each of which forwards directly to the next."""

from __future__ import annotations

from bench.harness.figures import Figure, alternate, compared
from bench.harness.processes import Fleet, ask

PAYLOAD_BYTES = 100
WINDOW = 1024


def measure(*, smoke: bool, rounds: int) -> Figure:
    messages, warm_up = (2_000, 500) if smoke else (100_000, 10_000)
    common = {"messages": messages, "payload_bytes": PAYLOAD_BYTES, "window": WINDOW, "warm_up": warm_up}
    with Fleet() as fleet:
        etcd = fleet.registry()
        for name in ("first", "second", "third"):
            fleet.server(name, etcd)
        third, last = fleet.announcing("bench.messages.raw:serve_stage", onward="")
        (second,) = fleet.announcing("bench.messages.raw:serve_stage", onward=third)
        (first,) = fleet.announcing("bench.messages.raw:serve_stage", onward=second)
        route = ["first.echo", "second.echo", "third.echo"]
        palm, raw = alternate(
            rounds,
            lambda: ask("bench.harness.client:stream", etcd=etcd, route=route, **common),
            lambda: ask("bench.messages.raw:chain", first=first, last=last, **common),
        )
    return compared(
        "chain",
        "messages/s",
        palm,
        raw,
        "at least 1.2 of raw PUSH/PULL",
        lambda _, ratio: ratio >= 1.2,
        **common,
    )

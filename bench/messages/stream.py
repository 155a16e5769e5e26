"""Throughput of small messages through one server, with a full window.

Raw pyzmq sends each message alone, while PALM packs the messages that are ready into one frame, so PALM can be ahead.
"""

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
        fleet.server("echo", etcd)
        (address,) = fleet.announcing("bench.messages.raw:serve_echo", copy=True)
        (usual,) = fleet.announcing("bench.messages.raw:serve_multipart")
        palm, raw, at_best = alternate(
            rounds,
            lambda: ask("bench.harness.client:stream", etcd=etcd, route=["echo.echo"], **common),
            lambda: ask("bench.messages.raw:stream", address=usual, copy=True, multipart=True, **common),
            lambda: ask("bench.messages.raw:stream", address=address, copy=True, **common),
        )
    return compared(
        "stream",
        "messages/s",
        palm,
        at_best,
        "at least 1.2 of raw pyzmq",
        lambda _, ratio: ratio >= 1.2,
        multipart_rounds=raw,
        **common,
    )

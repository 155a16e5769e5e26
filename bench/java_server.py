"""The `stream` benchmark with a Java server, compared with a Python server."""

from __future__ import annotations

import shlex

from bench.figures import Figure, alternate, compared
from bench.java_programs import bench_class
from bench.processes import Fleet, ask

PAYLOAD_BYTES = 100
WINDOW = 1024


def measure(*, smoke: bool, rounds: int) -> Figure:
    # The JIT warms up during the first 250,000 messages.
    messages, warm_up = (2_000, 500) if smoke else (200_000, 300_000)
    common = {"messages": messages, "payload_bytes": PAYLOAD_BYTES, "window": WINDOW, "warm_up": warm_up}
    with bench_class() as java, Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("java", etcd, f"exec: {shlex.join(java)}")
        fleet.server("python", etcd)
        palm, baseline = alternate(
            rounds,
            lambda: ask("bench.client:stream", etcd=etcd, route=["java.echo"], **common),
            lambda: ask("bench.client:stream", etcd=etcd, route=["python.echo"], **common),
        )
    target = "at least 0.7 of a server in Python"
    return compared("java_server", "messages/s", palm, baseline, target, lambda _, ratio: ratio >= 0.7, **common)

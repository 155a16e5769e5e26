"""The `stream` benchmark with a Java client and a gateway, compared with the Python client."""

from __future__ import annotations

from bench.figures import Figure, alternate, compared
from bench.java_programs import bench_class, client
from bench.processes import Fleet, ask

PAYLOAD_BYTES = 100


def measure(*, smoke: bool, rounds: int) -> Figure:
    # The JIT needs a long warm-up, because much of the client's code runs only once per hundreds of messages.
    messages, warm_up, warm_up_of_jvm = (2_000, 500, 500) if smoke else (200_000, 50_000, 2_000_000)
    common = {"messages": messages, "payload_bytes": PAYLOAD_BYTES, "warm_up": warm_up}
    with bench_class() as java, Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("echo", etcd)
        gateway = fleet.gateway(etcd)
        with client(java, gateway, "echo.echo", PAYLOAD_BYTES) as stream:
            stream(warm_up_of_jvm)
            palm, baseline = alternate(
                rounds,
                lambda: stream(messages),
                lambda: ask("bench.client:stream", etcd=etcd, route=["echo.echo"], window=1024, **common),
            )
    target = "at least 0.7 of a client in Python"
    return compared(
        "java_client",
        "messages/s",
        palm,
        baseline,
        target,
        lambda _, ratio: ratio >= 0.7,
        warm_up_of_jvm=warm_up_of_jvm,
        **common,
    )

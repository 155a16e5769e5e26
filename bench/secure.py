"""The cost of encryption: the `stream` and `echo` workloads in a secure cluster, compared with an open one."""

from __future__ import annotations

from statistics import median

from bench.figures import Figure, alternate, compared
from bench.processes import Fleet, ask

PAYLOAD_BYTES = 100
WINDOW = 1024


def measure(*, smoke: bool, rounds: int) -> Figure:
    messages, calls, warm_up = (2_000, 50, 500) if smoke else (100_000, 2_000, 10_000)
    echoes: dict[str, list[float]] = {}

    def stream(etcd: str) -> float:
        times_ns = ask("bench.client:echo", etcd=etcd, calls=calls, payload_bytes=PAYLOAD_BYTES, warm_up=calls // 5)
        echoes.setdefault(etcd, []).append(median(times_ns) / 1e3)
        common = {"messages": messages, "payload_bytes": PAYLOAD_BYTES, "window": WINDOW, "warm_up": warm_up}
        rate: float = ask("bench.client:stream", etcd=etcd, route=["echo.echo"], **common)
        return rate

    with Fleet() as fleet:
        guarded, plain = fleet.registry(), fleet.registry()
        if fleet.start("-m", "palm", "secure", "on", "--etcd", guarded).wait():
            raise RuntimeError("`palm secure on` failed; run it by hand to see why")
        for etcd in (guarded, plain):
            fleet.server("echo", etcd)
        secure, baseline = alternate(rounds, lambda: stream(guarded), lambda: stream(plain))
    return compared(
        "secure",
        "messages/s",
        secure,
        baseline,
        "at least 0.7 of an open cluster",
        lambda _, ratio: ratio >= 0.7,
        messages=messages,
        payload_bytes=PAYLOAD_BYTES,
        echo_p50_us=round(median(echoes[guarded]), 1),
        open_echo_p50_us=round(median(echoes[plain]), 1),
    )

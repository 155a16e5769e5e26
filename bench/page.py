"""The CPU overhead of an open dashboard on a server and its registry."""

from __future__ import annotations

import time
import urllib.request
from statistics import median

from bench.figures import Figure, alternate
from bench.http_calls import listener_pid
from bench.processes import Fleet, ask, cpu_s


def measure(*, smoke: bool, rounds: int) -> Figure:
    seconds = 1 if smoke else 5
    with Fleet() as fleet:
        etcd = fleet.registry()
        server = fleet.server("echo", etcd)
        url = fleet.gateway(etcd)
        ask("bench.client:instances", etcd=etcd, server="echo", count=1)
        watched = [server.pid, listener_pid(f"http://{etcd}")]

        def closed() -> float:
            """Return the percentage of a core that the server and registry use."""
            before_s = cpu_s(watched)
            time.sleep(seconds)
            return (cpu_s(watched) - before_s) / seconds * 100

        def opened() -> float:
            with urllib.request.urlopen(f"{url}events", timeout=30) as events:
                events.readline()
                return closed()

        with_page, without = alternate(rounds, opened, closed)
    palm, raw = median(with_page), median(without)
    return Figure(
        bench="page",
        unit="% of a core for an idle server and its registry while the page is open",
        palm=palm,
        raw=raw,
        ratio=None,
        target="at most 2 points above the baseline (page closed)",
        met=palm - raw <= 2,
        palm_rounds=with_page,
        raw_rounds=without,
        more={"seconds": seconds},
    )

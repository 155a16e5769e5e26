"""The CPU time per message with `process=True`, for the instance and its child, compared with running in the
instance.
"""

from __future__ import annotations

from typing import Any

import psutil

from bench.dispatch import us_each
from bench.figures import Figure, alternate, compared
from bench.processes import Fleet, ask

PAYLOAD_BYTES = 100
WINDOW = 1024
MAX_US = 20.0
"""The target: 1% of a function that takes 2 ms."""


def measure(*, smoke: bool, rounds: int) -> Figure:
    messages = 20_000 if smoke else 100_000
    with Fleet() as fleet:
        etcd = fleet.registry()
        server = fleet.server("apart", etcd, "bench.servers:ChildEcho").pid
        ask("bench.client:instances", etcd=etcd, server="apart", count=1)
        both = [server, *(child.pid for child in psutil.Process(server).children())]
        job: dict[str, Any] = {"etcd": etcd, "messages": messages, "payload_bytes": PAYLOAD_BYTES, "window": WINDOW}
        palm, baseline = alternate(
            rounds, lambda: us_each(both, "apart.in_child", job), lambda: us_each(both, "apart.in_parent", job)
        )
    return compared(
        "apart",
        "us of CPU per message with a child process",
        palm,
        baseline,
        f"at most {MAX_US:g} us (baseline: no child process)",
        lambda us, _: us <= MAX_US,
        messages=messages,
        payload_bytes=PAYLOAD_BYTES,
        window=WINDOW,
    )

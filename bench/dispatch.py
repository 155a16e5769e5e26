"""The CPU time that a ButterflyServer's leader spends on receiving, dispatching and answering each message.

The baseline is a plain server that receives and answers the same messages itself.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from bench.figures import Figure, alternate, compared
from bench.processes import Fleet, ask

WORKERS = 2
PAYLOAD_BYTES = 100
WINDOW = 1024
MAX_US = 20.0
"""The target. At this cost, one leader can feed 100 workers whose messages take 2 ms."""


def measure(*, smoke: bool, rounds: int) -> Figure:
    messages = 20_000 if smoke else 100_000
    with Fleet() as fleet:
        etcd = fleet.registry()
        leader = fleet.server("spread", etcd, "bench.servers:Spread").pid
        ask("bench.client:instances", etcd=etcd, server="spread", count=1)
        for _ in range(WORKERS):
            fleet.server("spread", etcd, "bench.servers:Spread")
        plain = fleet.server("echo", etcd).pid
        ask("bench.client:instances", etcd=etcd, server="spread", count=WORKERS + 1)
        ask("bench.client:instances", etcd=etcd, server="echo", count=1)
        job: dict[str, Any] = {"etcd": etcd, "messages": messages, "payload_bytes": PAYLOAD_BYTES, "window": WINDOW}
        palm, baseline = alternate(
            rounds,
            lambda: us_each([leader], "spread.echo", job),
            lambda: us_each([plain], "echo.echo", job),
        )
    return compared(
        "dispatch",
        "us of leader CPU per message",
        palm,
        baseline,
        f"at most {MAX_US:g} us (baseline: a plain server)",
        lambda us, _: us <= MAX_US,
        messages=messages,
        payload_bytes=PAYLOAD_BYTES,
        workers=WORKERS,
        window=WINDOW,
    )


def us_each(pids: list[int], route: str, job: dict[str, Any]) -> float:
    """Run the job, and return the total CPU time (us) that these processes used per message."""
    before = sum(map(_cpu_s, pids))
    ask("bench.client:stream", route=[route], warm_up=1, **job)
    messages: int = job["messages"]
    return (sum(map(_cpu_s, pids)) - before) / messages * 1e6


def _cpu_s(pid: int) -> float:
    """Return a process's user and system time. The resolution is 10 ms, so a job must take much longer than that."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

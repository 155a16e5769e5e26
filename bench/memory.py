"""Streams a million messages to a slow consumer. Memory must not grow with the number of messages.

The consumer reads at a fixed rate, so the window is full in both the large and the small job. `bench.butterfly_memory`
runs the same workload on a leader and its workers.
"""

from __future__ import annotations

import os
from time import monotonic, sleep

from bench.figures import Figure
from bench.processes import Fleet, ask, peak_rss_kib

PAYLOAD_BYTES = 100
CLOCK_CHECK_EVERY = 256
"""The consumer checks the clock once per this many results."""


def measure(*, smoke: bool, rounds: int) -> Figure:
    return flat("memory", {"server": "bench.servers:Bench"}, smoke=smoke)


def flat(bench: str, servers: dict[str, str], *, smoke: bool) -> Figure:
    """Compare the peak memory of a client and of each instance between a large and a small job."""
    many, few, rate = (10_000, 1_000, 10_000) if smoke else (1_000_000, 10_000, 16_000)
    at_many, at_few = _peaks(servers, many, rate), _peaks(servers, few, rate)
    ratios = {process_name: at_many[process_name] / at_few[process_name] for process_name in at_many}
    return Figure(
        bench=bench,
        unit=f"MiB peak of {' and '.join(ratios)} at {many} messages",
        palm=sum(at_many.values()) / 1024,
        raw=sum(at_few.values()) / 1024,
        ratio=max(ratios.values()),
        target=f"at most 1.2 of the peak at {few} messages, in each process",
        met=max(ratios.values()) <= 1.2,
        more={
            "messages": many,
            "messages_beside": few,
            "payload_bytes": PAYLOAD_BYTES,
            "taken_per_s": rate,
            **{f"{process_name}_ratio": round(ratio, 3) for process_name, ratio in ratios.items()},
        },
    )


def consume(etcd: str, messages: int, rate: int) -> int:
    """Read `rate` results per second, and return this process's peak memory in KiB."""
    from palm import Client

    begin, taken = monotonic(), 0
    with Client(etcd) as client:
        for _ in client.map((b"%0*d" % (PAYLOAD_BYTES, number) for number in range(messages)), "echo.echo"):
            taken += 1
            if taken % CLOCK_CHECK_EVERY == 0:
                sleep(max(0.0, begin + taken / rate - monotonic()))
    assert taken == messages, f"got {taken} results for {messages} messages"
    return peak_rss_kib(os.getpid())


def _peaks(servers: dict[str, str], messages: int, rate: int) -> dict[str, int]:
    """Run the job in fresh processes, and return the peak memory (KiB) of each."""
    with Fleet() as fleet:
        etcd = fleet.registry()
        # Start them in order, so that the first becomes the leader.
        running = {}
        for process_name, target in servers.items():
            running[process_name] = fleet.server("echo", etcd, target)
            ask("bench.client:instances", etcd=etcd, server="echo", count=len(running))
        client = ask("bench.memory:consume", etcd=etcd, messages=messages, rate=rate)
        return {"client": int(client)} | {
            process_name: peak_rss_kib(process.pid) for process_name, process in running.items()
        }

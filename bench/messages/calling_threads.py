"""Compares single calls from the main thread, which borrows the client's event loop, with those from another thread.

Run it with `python -m bench.messages.calling_threads`. It prints the medians of alternating rounds.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median
from time import process_time

import palm
from bench.harness.processes import Fleet
from bench.harness.timing import timed_calls

ROUNDS, CALLS = 9, 1_000


def main() -> None:
    on_main, on_other = [], []
    with Fleet() as fleet, ThreadPoolExecutor(1) as other:
        etcd = fleet.registry()
        fleet.server("bench", etcd)
        with palm.Client(etcd) as client:
            _run_round(client)  # warm up
            for _ in range(ROUNDS):
                on_main.append(_run_round(client))
                on_other.append(other.submit(_run_round, client).result())
    for name, rounds in ("main thread", on_main), ("other thread", on_other):
        cpu_us, latency_us = map(median, zip(*rounds, strict=True))
        print(f"{name}: {cpu_us:.0f} µs of the client's CPU time for each call, latency {latency_us:.0f} µs")


def _run_round(client: palm.Client) -> tuple[float, float]:
    """Return the process's CPU time for each call and the median latency, in microseconds."""
    began_s = process_time()
    times_ns = timed_calls(partial(client.call, "bench.echo", bytes(100)), CALLS, warm_up=0)
    return (process_time() - began_s) / CALLS * 1e6, median(times_ns) / 1e3


if __name__ == "__main__":
    main()

"""The latency of a write from a function to its server's store on disk.

The baseline is the sum of a call from that function and a commit of the same size to LMDB.
"""

from __future__ import annotations

from itertools import count
from statistics import median
from tempfile import TemporaryDirectory

import lmdb

from bench.figures import Figure, alternate, compared
from bench.processes import Fleet, ask
from bench.timing import timed_calls


def measure(*, smoke: bool, rounds: int) -> Figure:
    common = {"calls": 20 if smoke else 1_000, "payload_bytes": 100, "warm_up": 10 if smoke else 100}
    with TemporaryDirectory() as folder, Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("echo", etcd)
        fleet.server("front", etcd, "bench.servers:Bench", "--db", folder)

        def p50_us(function: str) -> float:
            return float(median(ask("bench.client:times_in", etcd=etcd, route=f"front.{function}", **common))) / 1e3

        palm, baseline = alternate(
            rounds,
            lambda: p50_us("time_writes"),
            lambda: p50_us("time_calls") + median(ask("bench.call_store:commits", **common)) / 1e3,
        )
    target = "at most 1.5 of a call and a commit"
    return compared("call_store", "µs (median)", palm, baseline, target, lambda _, ratio: ratio <= 1.5, **common)


def commits(calls: int, payload_bytes: int, warm_up: int) -> list[int]:
    """Return the times (ns) of durable commits that each change one key."""
    numbers = count()
    with TemporaryDirectory() as folder, lmdb.open(folder) as database:

        def commit() -> None:
            with database.begin(write=True) as transaction:
                transaction.put(b"key", next(numbers).to_bytes(payload_bytes))

        return timed_calls(commit, calls, warm_up)

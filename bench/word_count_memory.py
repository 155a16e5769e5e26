"""The job of `word_count` on ten times as much input with the same keys. No process may need much more memory.

Even the smaller input fills the job's window, and both are read lazily.
"""

from __future__ import annotations

import os

import palm
from bench.figures import Figure
from bench.processes import Fleet, ask, peak_rss_kib
from bench.word_count import SERVER, copies_of, count_on, counts_of, modules

COPIES = 10


def measure(*, smoke: bool, rounds: int) -> Figure:
    at_few, at_many = _peaks(COPIES, smoke), _peaks(10 * COPIES, smoke)
    ratios = {name: at_many[name] / at_few[name] for name in at_many}
    return Figure(
        bench="word_count_memory",
        unit=f"MiB peak of {' and '.join(ratios)} at {10 * COPIES} copies",
        palm=sum(at_many.values()) / 1024,
        raw=sum(at_few.values()) / 1024,
        ratio=max(ratios.values()),
        target=f"at most 1.2 of the peak at {COPIES} copies, in each process",
        met=max(ratios.values()) <= 1.2,
        more={f"{name}_ratio": round(ratio, 3) for name, ratio in ratios.items()},
    )


def count(etcd: str, copies: int, smoke: bool) -> int:
    """Count the words, and return this process's peak memory in KiB."""
    texts = modules(smoke)
    with palm.Client(etcd) as client:
        totals = count_on(client, copies_of(texts, copies))
    peak_kib = peak_rss_kib(os.getpid())
    assert totals == counts_of(texts, copies), "the counts are wrong"
    return peak_kib


def _peaks(copies: int, smoke: bool) -> dict[str, int]:
    """Run the job in fresh processes, and return the peak memory (KiB) of each."""
    with Fleet() as fleet:
        etcd = fleet.registry()
        running = {}
        for name in ("leader", "worker", "other worker"):  # the first to start becomes the leader
            running[name] = fleet.server("words", etcd, SERVER)
            ask("bench.client:instances", etcd=etcd, server="words", count=len(running))
        client = ask(f"{__name__}:count", etcd=etcd, copies=copies, smoke=smoke)
        return {"client": int(client)} | {name: peak_rss_kib(process.pid) for name, process in running.items()}

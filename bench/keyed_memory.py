"""The client's peak memory for the job of `keyed_totals`. It must not grow when there are ten times as many keys."""

from __future__ import annotations

from bench.figures import Figure
from bench.keyed_totals import start_server
from bench.processes import Fleet, ask


def measure(*, smoke: bool, rounds: int) -> Figure:
    many, few = (2_000, 200) if smoke else (2_000_000, 200_000)
    with Fleet() as fleet:
        etcd = start_server(fleet)
        at_many, at_few = (ask("bench.keyed_totals:peak_mib", etcd=etcd, users=keys) for keys in (many, few))
    return Figure(
        bench="keyed_memory",
        unit=f"MiB peak of the client at {many} keys",
        palm=at_many,
        raw=at_few,
        ratio=at_many / at_few,
        target=f"at most 1.2 of the peak at {few} keys",
        met=at_many <= 1.2 * at_few,
    )

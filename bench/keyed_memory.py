"""The client's peak memory for the stream of `bench.keyed_stream`. It must not grow with the number of keys."""

from __future__ import annotations

from bench.figures import Figure
from bench.keyed_stream import start_servers
from bench.processes import Fleet, ask


def measure(*, smoke: bool, rounds: int) -> Figure:
    many, few = (1_000, 200) if smoke else (1_000_000, 200_000)
    with Fleet() as fleet:
        etcd = start_servers(fleet, "Users", "Minutes")
        at_many, at_few = (
            ask("bench.keyed_stream:named_job", etcd=etcd, events=keys, users=keys)["peak_mib"] for keys in (many, few)
        )
    return Figure(
        bench="keyed_memory",
        unit=f"MiB peak of the client at {many} keys",
        palm=at_many,
        raw=at_few,
        ratio=at_many / at_few,
        target=f"at most 1.2 of the peak at {few} keys",
        met=at_many <= 1.2 * at_few,
    )

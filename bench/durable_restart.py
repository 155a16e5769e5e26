"""Kills a named job after ten million messages, and times its restart. Its memory must not grow with the job."""

from __future__ import annotations

from time import perf_counter

from bench.durable import PAYLOAD_BYTES, Numbers, journal_folder
from bench.figures import Figure
from bench.processes import Fleet, ask

REMAINING_MESSAGES = 100_000
"""The messages that remain after the kill. They exceed the job's read-ahead, so that it is killed at full speed."""


def measure(*, smoke: bool, rounds: int) -> Figure:
    many, few = (2_000, 1_000) if smoke else (10_000_000, 500_000)
    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("echo", etcd)
        (few_s, few_kib), (many_s, many_kib) = (_kill_and_restart(etcd, count) for count in (few, many))
    return Figure(
        bench="durable_restart",
        unit=f"s from a new client to its first outcomes, after {many} messages",
        palm=many_s,
        raw=few_s,
        ratio=None,
        target=f"under 1 s, with at most 1.2 of the peak memory at {few} messages",
        met=many_s < 1 and many_kib <= 1.2 * few_kib,
        more={"payload_bytes": PAYLOAD_BYTES, "peak_mib": many_kib // 1024, "peak_mib_beside": few_kib // 1024},
    )


def _kill_and_restart(etcd: str, count: int) -> tuple[float, int]:
    with journal_folder() as folder:
        job = {"etcd": etcd, "journal": f"{folder}/journal.db", "messages": count + min(count, REMAINING_MESSAGES)}
        with Fleet() as fleet:
            peak_kib = fleet.announcing("bench.durable:rate", kill_at=count, **job)
        return ask("bench.durable_restart:restart", **job), peak_kib


def restart(etcd: str, journal: str, messages: int) -> float:
    """Finish the job, and return the seconds until its first chunk of messages was committed and acknowledged."""
    from palm import Client

    source, begin = Numbers(messages), perf_counter()
    with Client(etcd, journal=journal) as client:
        ledger = client.run("bench", source, "echo.echo").ledger
    assert ledger.delivered == messages, str(ledger)
    # The first acknowledgement repeats the previous one. A tiny job may have finished before it was killed.
    return (source.acked_at or [perf_counter()])[-1] - begin

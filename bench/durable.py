"""Throughput of a named job on SQLite, compared with the same messages in a plain job."""

from __future__ import annotations

import json
import os
import signal
from tempfile import TemporaryDirectory
from time import perf_counter
from typing import Any

from bench.figures import Figure, alternate, compared
from bench.processes import Fleet, ask, peak_rss_kib

PAYLOAD_BYTES = 100
BATCH = 1000


def measure(*, smoke: bool, rounds: int) -> Figure:
    messages = 2_000 if smoke else 500_000
    plain = {"messages": messages, "payload_bytes": PAYLOAD_BYTES, "window": 1024, "warm_up": 1000}

    def named() -> float:
        with journal_folder() as folder:
            return float(ask("bench.durable:rate", etcd=etcd, journal=f"{folder}/journal.db", messages=messages))

    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("echo", etcd)
        palm, raw = alternate(
            rounds, named, lambda: ask("bench.client:stream", etcd=etcd, route=["echo.echo"], **plain)
        )
    return compared(
        "durable",
        "messages/s",
        palm,
        raw,
        "at least 50,000 messages/s; the baseline is a plain job",
        lambda rate, _: rate >= 50_000,
        messages=messages,
        payload_bytes=PAYLOAD_BYTES,
    )


def journal_folder() -> TemporaryDirectory[str]:
    """Return a folder on a disk. The default temporary folder may be in memory, where a sync costs nothing."""
    return TemporaryDirectory(prefix="palm-bench-", dir="/var/tmp")


class Numbers:
    """A source of numbered payloads. After `kill_at` of them, it prints its process's peak memory and kills it."""

    def __init__(self, messages: int, kill_at: int | None = None) -> None:
        self.acked_at: list[float] = []
        self._messages = messages
        self._kill_at = kill_at

    def read(self, position: int | None) -> Any:
        from palm import Batch

        start = position or 0
        stop = min(start + BATCH, self._messages)
        return (
            Batch([b"%0*d" % (PAYLOAD_BYTES, number) for number in range(start, stop)], stop) if stop > start else None
        )

    def ack(self, position: int) -> None:
        self.acked_at = [*self.acked_at, perf_counter()][:2]
        if self._kill_at is not None and position >= self._kill_at:
            print(json.dumps(peak_rss_kib(os.getpid())), flush=True)
            os.kill(os.getpid(), signal.SIGKILL)


def rate(etcd: str, journal: str, messages: int, kill_at: int | None = None) -> float:
    """Run a named job, and return its messages per second."""
    from palm import Client

    with Client(etcd, journal=journal) as client:
        client.call("echo.echo", b"")
        begin = perf_counter()
        ledger = client.run("bench", Numbers(messages, kill_at), "echo.echo").ledger
        took_s = perf_counter() - begin
    assert ledger.delivered == messages, str(ledger)
    return messages / took_s

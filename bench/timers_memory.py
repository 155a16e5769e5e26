"""A stream whose keys never repeat and expire. Its memory and its journal must be flat at ten times the events.

One job runs at a fixed rate, and is measured at three lengths. Even the shortest must find every buffer full. It
therefore lasts several times the five seconds between two prunings, and the client's cache of headers is filled first.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Iterator, Sized
from contextlib import closing
from pathlib import Path
from time import monotonic, sleep
from typing import Any

import palm
from bench.durable import journal_folder
from bench.figures import Figure
from bench.processes import Fleet, ask, peak_rss_kib
from palm.wire.codec import MAX_CACHED_HEADERS

EVENTS_PER_S, EVENTS_PER_READ = 4_000, 400
EXPIRY_S, KEEP_S = 1, 1

UNITS = {
    "timers_memory": "MiB peak of the client",
    "timers_objects": "blocks peak in the client's Python heap",
    "timers_journal": "MiB peak of the journal",
    "timers_rows": "rows peak in the journal",
}


class Alarms(palm.TimedServer):
    def key(self, number: int) -> int:
        return number

    def time(self, number: int) -> float:
        return number / EVENTS_PER_S

    def set(self, _: int | None, number: int) -> tuple[int, None]:
        return number, None

    def due(self, number: int) -> float:
        return self.time(number) + EXPIRY_S

    def on_due(self, number: int) -> tuple[None, int]:
        return None, number


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    lengths = [factor * (EVENTS_PER_READ if smoke else 80_000) for factor in (1, 3, 10)]
    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("alarms", etcd, f"{__name__}:Alarms")
        fleet.server("echo", etcd)
        peaks = ask(f"{__name__}:peaks", etcd=etcd, lengths=lengths, warm_up_jobs=2 if smoke else MAX_CACHED_HEADERS)
    for (name, unit), series in zip(UNITS.items(), zip(*peaks, strict=True), strict=True):
        yield Figure(
            bench=name,
            unit=f"{unit} after {', '.join(map(str, lengths))} events",
            palm=series[-1],
            raw=series[0],
            ratio=series[-1] / series[0],
            target="at most 1.2 of the first",
            met=series[-1] <= 1.2 * series[0],
            series=series,
        )


def peaks(etcd: str, lengths: list[int], warm_up_jobs: int) -> list[list[float]]:
    """Run the job, and return the peak of each of `UNITS` up to each length."""
    with journal_folder() as folder, palm.Client(etcd, journal=f"{folder}/journal.db") as client:
        for _ in range(warm_up_jobs):  # each has a new header, like each round of a stream's requests
            list(client.map([b""], "echo.echo"))
        stream = _Stream(Path(folder, "journal.db"), lengths[-1])
        client.run("alarms", stream, "alarms.set", into=stream, keep=KEEP_S)
    assert stream.fired == lengths[-1], f"{stream.fired} timers have fired for {lengths[-1]} events"
    return [stream.peaks[length] for length in lengths]


class _Stream:
    """The source and the sink. Each read takes a sample."""

    def __init__(self, journal: Path, events: int) -> None:
        self.fired = 0
        self.peaks: dict[int, list[float]] = {}
        self._journal, self._events, self._read_at = journal, events, monotonic()

    def read(self, position: int | None) -> palm.Batch | None:
        start = position or 0
        if start:
            self.peaks[start] = list(
                map(max, self._sample(), self.peaks.get(start - EVENTS_PER_READ, [0] * len(UNITS)))
            )
        if start == self._events:
            return None
        sleep(max(0.0, self._read_at + EVENTS_PER_READ / EVENTS_PER_S - monotonic()))
        self._read_at = monotonic()
        return palm.Batch(range(start, start + EVENTS_PER_READ), start + EVENTS_PER_READ)

    def ack(self, position: Any) -> None:
        pass

    def write(self, output: Sized) -> None:
        self.fired += len(output)

    def _sample(self) -> list[float]:
        with closing(sqlite3.connect(self._journal)) as database:
            [(pages,)], [(page_bytes,)] = database.execute("PRAGMA page_count"), database.execute("PRAGMA page_size")
            tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
            rows = sum(database.execute(f"SELECT count(*) FROM {name}").fetchone()[0] for (name,) in tables)
        return [peak_rss_kib(os.getpid()) / 1024, sys.getallocatedblocks(), pages * page_bytes / 2**20, rows]

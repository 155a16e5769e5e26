"""A server instance's dedup tables: one for each job and stage, kept until the job ends."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Iterable, Sequence

from palm.core.delivery.dedup import DedupTable
from palm.core.message import Header, JobId, Payload, Peer

OVER_REMEMBERED = 4_096
"""Number of ended jobs to remember, so that a late duplicate of one of their messages does not run."""

KEPT_BYTES = 64 << 20
"""Limit on the large results cached for one client, so that a slow reader cannot exhaust the server's memory. If the
client asks for an evicted result, the function runs again.
"""

LARGE = 4_096
"""Results of at least this many bytes count as large. The job's window already limits the number of small ones."""

Row = tuple[JobId, int, int]


@dataclass(slots=True)
class Large:
    """The most recent large results cached for one client."""

    results: deque[tuple[Row, int, int]] = field(default_factory=deque)
    """The table key, sequence number and size of each result, oldest first. Some may be out of date."""
    total_bytes: int = 0


def row_of(header: Header) -> Row:
    """Return the key of the header's dedup table: the job, the stage and, on a worker, the task."""
    return header.job, header.stage, header.task


class DedupTables:
    """An index of all dedup tables of an instance, by key, job and client."""

    def __init__(self) -> None:
        self.by_row: dict[Row, DedupTable] = {}
        self.jobs_of: dict[Peer, dict[JobId, None]] = {}
        """The jobs that have a table, by client. Clients without jobs are removed."""
        self.rows_of: dict[JobId, list[Row]] = {}
        """The keys of each job's tables."""
        self._large: dict[Peer, Large] = {}
        """The large results of each client. Every key is also in `jobs_of`."""
        self.over: dict[JobId, None] = {}
        """The most recently ended jobs, oldest first. None of them has a table."""

    def begin(self, header: Header) -> DedupTable:
        """Create the table for the header's job and stage."""
        row, job = row_of(header), header.job
        memory = self.by_row[row] = DedupTable(header)
        self.rows_of.setdefault(job, []).append(row)
        self.jobs_of.setdefault(job.client, {})[job] = None
        return memory

    def bound(self, header: Header, sequences: Sequence[int], payloads: Sequence[Payload]) -> None:
        """Account for newly cached results, and evict the oldest large ones above `KEPT_BYTES`.

        Results of at-most-once messages and of message parts are never evicted.
        """
        if header.at_most_once or header.parts or max(map(len, payloads), default=0) < LARGE:
            return
        large, row = self._large.setdefault(header.job.client, Large()), row_of(header)
        for sequence, payload in zip(sequences, payloads, strict=True):
            if len(payload) >= LARGE:
                large.results.append((row, sequence, len(payload)))
                large.total_bytes += len(payload)
        while large.total_bytes > KEPT_BYTES:
            row, sequence, size = large.results.popleft()
            if row in self.by_row:
                self.by_row[row].let_go(sequence)
            large.total_bytes -= size

    def of_job(self, job: JobId) -> Iterable[DedupTable]:
        return [self.by_row[row] for row in self.rows_of.get(job, ())]

    def end(self, job: JobId) -> None:
        """Record that the job has ended. The caller must also call `forget`."""
        self.over[job] = None
        if len(self.over) > OVER_REMEMBERED:
            del self.over[next(iter(self.over))]

    def forget(self, job: JobId) -> list[Row]:
        """Delete the job's tables and return their keys. The job may reappear if its client was only disconnected."""
        jobs = self.jobs_of.get(job.client, {})
        jobs.pop(job, None)
        if not jobs:
            self.jobs_of.pop(job.client, None)
            self._large.pop(job.client, None)
        rows = self.rows_of.pop(job, [])
        for row in rows:
            del self.by_row[row]
        return rows

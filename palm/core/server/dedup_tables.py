"""A server instance's dedup tables: one for each job and stage, kept until the job ends."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Iterable, Sequence

from palm.core.delivery.dedup import DedupTable
from palm.core.message import Header, JobId, Payload, Peer

MAX_ENDED_JOBS = 4_096
"""Number of ended jobs to remember, so that a late duplicate of one of their messages does not run."""

MAX_CACHED_BYTES = 64 << 20
"""Limit on the large results cached for one client, so that a slow reader cannot exhaust the server's memory. If the
client asks for an evicted result, the function runs again.
"""

LARGE_RESULT_BYTES = 4_096
"""Results of at least this many bytes count as large. The job's window already limits the number of small ones."""

TableKey = tuple[JobId, int, int]


@dataclass(slots=True)
class LargeResults:
    """The most recent large results cached for one client."""

    results: deque[tuple[TableKey, int, int]] = field(default_factory=deque)
    """The table key, sequence number and size of each result, oldest first. Some may be out of date."""
    total_bytes: int = 0


def table_key(header: Header) -> TableKey:
    """Return the key of the header's dedup table: the job, the stage and, on a worker, the task."""
    return header.job, header.stage, header.task


class DedupTables:
    """An index of all dedup tables of an instance, by key, job and client."""

    def __init__(self) -> None:
        self.by_key: dict[TableKey, DedupTable] = {}
        self.jobs_of: dict[Peer, dict[JobId, None]] = {}
        """The jobs that have a table, by client. Clients without jobs are removed."""
        self.keys_of: dict[JobId, list[TableKey]] = {}
        """The keys of each job's tables."""
        self._large: dict[Peer, LargeResults] = {}
        """The large results of each client. Every key is also in `jobs_of`."""
        self.over: dict[JobId, None] = {}
        """The most recently ended jobs, oldest first. None of them has a table."""

    def begin(self, header: Header) -> DedupTable:
        """Create the table for the header's job and stage."""
        key, job = table_key(header), header.job
        table = self.by_key[key] = DedupTable(header)
        self.keys_of.setdefault(job, []).append(key)
        self.jobs_of.setdefault(job.client, {})[job] = None
        return table

    def bound(self, header: Header, sequences: Sequence[int], payloads: Sequence[Payload]) -> None:
        """Account for newly cached results, and evict the oldest large ones above `MAX_CACHED_BYTES`.

        Results of at-most-once messages and of message parts are never evicted.
        """
        if header.at_most_once or header.parts or max(map(len, payloads), default=0) < LARGE_RESULT_BYTES:
            return
        large, key = self._large.setdefault(header.job.client, LargeResults()), table_key(header)
        for sequence, payload in zip(sequences, payloads, strict=True):
            if len(payload) >= LARGE_RESULT_BYTES:
                large.results.append((key, sequence, len(payload)))
                large.total_bytes += len(payload)
        while large.total_bytes > MAX_CACHED_BYTES:
            key, sequence, size = large.results.popleft()
            if key in self.by_key:
                self.by_key[key].evict(sequence)
            large.total_bytes -= size

    def of_job(self, job: JobId) -> Iterable[DedupTable]:
        return [self.by_key[key] for key in self.keys_of.get(job, ())]

    def end(self, job: JobId) -> None:
        """Record that the job has ended. The caller must also call `forget`."""
        self.over[job] = None
        if len(self.over) > MAX_ENDED_JOBS:
            del self.over[next(iter(self.over))]

    def forget(self, job: JobId) -> list[TableKey]:
        """Delete the job's tables and return their keys. The job may reappear if its client was only disconnected."""
        jobs = self.jobs_of.get(job.client, {})
        jobs.pop(job, None)
        if not jobs:
            self.jobs_of.pop(job.client, None)
            self._large.pop(job.client, None)
        rows = self.keys_of.pop(job, [])
        for key in rows:
            del self.by_key[key]
        return rows

"""A server instance's memories of jobs: one for each stage of a job that runs here, until the job is over."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Iterable, Sequence

from palm.core.delivery.dedup import DedupTable
from palm.core.message import Header, JobId, Payload, Peer

OVER_REMEMBERED = 4_096
"""How many jobs are remembered after their end, so that a late copy of one of their messages does not run."""

KEPT_BYTES = 64 << 20
"""How many bytes of large results are kept for one client. If an earlier result is lost, the function runs again. So a
client that reads slowly takes no more memory than this."""

LARGE = 4_096
"""Results of this many bytes count as large. The number of smaller ones is bounded."""

Row = tuple[JobId, int, int]


@dataclass(slots=True)
class Large:
    """The latest large results for one client."""

    results: deque[tuple[Row, int, int]] = field(default_factory=deque)
    """The memory, sequence and size of each, oldest first. Some of their messages have ended meanwhile."""
    total_bytes: int = 0


def row_of(header: Header) -> Row:
    """The key of a memory: the stage of a job, and at a worker also the task."""
    return header.job, header.stage, header.task


class DedupTables:
    def __init__(self) -> None:
        self.by_row: dict[Row, DedupTable] = {}
        """All memories."""
        self.jobs_of: dict[Peer, dict[JobId, None]] = {}
        """By client: the jobs that have a memory. Has no client without a job."""
        self.rows_of: dict[JobId, list[Row]] = {}
        """By job: its keys in `by_row`."""
        self._large: dict[Peer, Large] = {}
        """By client: its large results. A subset of the clients in `jobs_of`."""
        self.over: dict[JobId, None] = {}
        """The latest jobs that are over, oldest first: len(over) <= OVER_REMEMBERED. None of them has a memory."""

    def begin(self, header: Header) -> DedupTable:
        """Make the memory for a stage of a job that has none."""
        row, job = row_of(header), header.job
        memory = self.by_row[row] = DedupTable(header)
        self.rows_of.setdefault(job, []).append(row)
        self.jobs_of.setdefault(job.client, {})[job] = None
        return memory

    def bound(self, header: Header, sequences: Sequence[int], payloads: Sequence[Payload]) -> None:
        """These messages were answered with these payloads. Drop the oldest large results above the limit, but none of
        messages that must not run twice."""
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
        """The job is over. Call `forget`, too."""
        self.over[job] = None
        if len(self.over) > OVER_REMEMBERED:
            del self.over[next(iter(self.over))]

    def forget(self, job: JobId) -> list[Row]:
        """Forget the memories of the job, and return their keys. The job may come back if its client was only cut
        off."""
        jobs = self.jobs_of.get(job.client, {})
        jobs.pop(job, None)
        if not jobs:
            self.jobs_of.pop(job.client, None)
            self._large.pop(job.client, None)
        rows = self.rows_of.pop(job, [])
        for row in rows:
            del self.by_row[row]
        return rows

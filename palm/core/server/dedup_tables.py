"""A server instance's deduplication tables. There is one table for each combination of job and stage. A table is kept
until its job ends.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Iterable, Sequence

from palm.core.bounded import put_bounded
from palm.core.delivery.dedup import DedupTable
from palm.core.message import Header, JobId, Payload, Peer
from palm.core.route import branches_after

MAX_ENDED_JOBS = 4_096
"""The number of ended jobs that an instance remembers, so that the instance does not run a duplicate message that
arrives after its job has ended.
"""

MAX_CACHED_BYTES = 64 << 20
"""The limit on the total size of the large results cached for one client, so that a slow reader cannot exhaust the
server's memory. If the client resends a message whose result was evicted from the cache, the function runs again.
"""

LARGE_RESULT_BYTES = 4_096
"""Cached results of at least this many bytes count towards the cache's size limit. Smaller results need no size limit,
because the number of cached results is already bounded by the client's limit on unfinished messages.
"""

TableKey = tuple[JobId, int, int]


@dataclass(slots=True)
class LargeResults:
    """The most recent large results cached for one client."""

    results: deque[tuple[TableKey, int, int]] = field(default_factory=deque)
    """One entry for each cached result, oldest first. An entry holds the key of the result's deduplication table, the
    sequence number and the size. Some entries may refer to results that are no longer cached.
    """
    total_bytes: int = 0


def table_key(header: Header) -> TableKey:
    """Return the key of the deduplication table for messages with this header. The key consists of the job, the stage
    and the kind of task (`TaskKind`) to be performed on the messages.
    """
    return header.job, header.stage, header.task


class DedupTables:
    """An index of all deduplication tables of a server instance, by key, job and client."""

    def __init__(self) -> None:
        self.by_key: dict[TableKey, DedupTable] = {}
        self.jobs_of: dict[Peer, dict[JobId, list[TableKey]]] = {}
        """The keys of the tables, by client and job. Clients without jobs are removed."""
        self._large: dict[Peer, LargeResults] = {}
        """The large cached results of each client. Every client in this dict is also in `jobs_of`."""
        self.ended_jobs: dict[JobId, None] = {}
        """The most recently ended jobs, oldest first. Ended jobs no longer have deduplication tables."""

    def create_table(self, header: Header) -> DedupTable:
        """Create the deduplication table for the header's job and stage."""
        key, job = table_key(header), header.job
        table = self.by_key[key] = DedupTable(header)
        self.jobs_of.setdefault(job.client, {}).setdefault(job, []).append(key)
        return table

    def limit_cache_size(self, header: Header, sequences: Sequence[int], payloads: Sequence[Payload]) -> None:
        """Add newly cached results to the client's total, and evict the oldest large results while the total exceeds
        `MAX_CACHED_BYTES`.

        Results of at-most-once messages and of parts of split messages are never evicted. Nor are results that go to
        branches, because a second execution would get the same execution id.
        """
        if header.at_most_once or header.parts or max(map(len, payloads), default=0) < LARGE_RESULT_BYTES:
            return
        if branches_after(header.route, header.stage):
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

    def tables_of(self, job: JobId) -> Iterable[DedupTable]:
        return [self.by_key[key] for key in self.jobs_of.get(job.client, {}).get(job, ())]

    def mark_ended(self, job: JobId) -> None:
        """Record that the job has ended. The caller must also call `forget` to delete the job's deduplication
        tables.
        """
        put_bounded(self.ended_jobs, job, None, MAX_ENDED_JOBS)

    def forget(self, job: JobId) -> list[TableKey]:
        """Delete the job's deduplication tables and return their keys. Messages of the job may arrive again later if
        its client was only temporarily disconnected.
        """
        jobs = self.jobs_of.get(job.client, {})
        keys = jobs.pop(job, [])
        if not jobs:
            self.jobs_of.pop(job.client, None)
            self._large.pop(job.client, None)
        for key in keys:
            del self.by_key[key]
        return keys

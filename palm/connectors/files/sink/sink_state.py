"""The records that a sink keeps in the journal about its folder, among the states of its job's stages."""

from __future__ import annotations

import zlib
from typing import Mapping

from palm.named_jobs.connector import JobContext
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.stored_records import RecordKind
from palm.ports.journal import Transaction


class SinkState:
    """Bytes by key, for one sink of one job. They are deleted with the job."""

    def __init__(self, job: JobContext, url: str) -> None:
        self._job = job
        self._records = JobRecords(job.id, RecordKind.FOLDER)
        self._sink = zlib.crc32(ascii(url).encode())

    def get(self, key: bytes) -> bytes | None:
        with self._job.journal.transaction(read_only=True) as tx:
            return self._records.get(tx, (self._sink, key))

    def starting_with(self, prefix: bytes) -> dict[bytes, bytes]:
        """Return the records whose keys are `prefix` followed by ASCII text, in the order of their keys."""
        with self._job.journal.transaction(read_only=True) as tx:
            return self._records.starting_with(tx, self._sink, prefix)

    def save(self, records: Mapping[bytes, bytes | None]) -> None:
        """Change records atomically. None deletes one. Raises JobTakenOver if this process has lost the job."""
        with self._job.journal.transaction() as tx:
            self.save_in(tx, records)

    def save_in(self, tx: Transaction, records: Mapping[bytes, bytes | None]) -> None:
        if self._lock_job(tx):
            self._records.save(tx, [(self._sink, key, value) for key, value in records.items()])

    def check_owner(self) -> None:
        """Raise JobTakenOver if this process has lost the job."""
        with self._job.journal.transaction() as tx:
            self._lock_job(tx)

    def _lock_job(self, tx: Transaction) -> bool:
        """Check the owner, and return whether the job still exists."""
        # The write waits for a takeover that is under way, and makes a later one wait for this transaction.
        rows = tx.execute("UPDATE palm_jobs SET retries = retries WHERE id = ? RETURNING 1", [self._job.id])
        if self._job.check_owner is not None:
            self._job.check_owner(tx)
        return bool(rows)

"""Tells a repeated insert from one whose primary key is taken, for a `Table` without `key` in another database.

The two databases cannot commit together. The journal therefore notes the results whose inserts have succeeded, just
before the table commits them. If such a result is written again and finds its key, the row is its own, whatever a
trigger or another program has done to it since.
"""

from __future__ import annotations

import zlib

from palm.named_jobs.connector import JobContext, Output
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.outbox import output_id
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.stored_records import RecordKind
from palm.ports.journal import Transaction

_BATCH_ID_LENGTH = len(output_id(0))
"""The parts of a rejected batch share this start of their ids."""


class InsertedResults:
    """The notes for one output. Only the latest batch of a sink can be repeated, so those of others are deleted."""

    def __init__(self, job: JobContext, sink: str, output: Output) -> None:
        self._job = job
        self._output = output
        self._records = JobRecords(job.id, RecordKind.INSERTED_RESULTS)
        self._sink = zlib.crc32(ascii(sink).encode())
        self._batch = output.id[:_BATCH_ID_LENGTH].encode()

    def find(self) -> set[int]:
        """Return the indexes of the output's results that an earlier attempt may have committed."""
        if self._job.check_owner is None:  # a sink that is used outside a job has no notes
            return set()
        with self._job.journal.transaction(read_only=True) as tx:
            notes = self._records.starting_with(tx, self._sink, self._batch)
        ids = {id for note in notes.values() for id in unpack(note)}
        return {index for index, id in enumerate(self._output.ids) if id in ids}

    def save(self, tx: Transaction) -> None:
        old = [key for key in self._records.keys_in_group(tx, self._sink) if not key.startswith(self._batch)]
        note = self._sink, self._output.id.encode(), pack(list(self._output.ids))
        self._records.save(tx, [note, *((self._sink, key, None) for key in old)])

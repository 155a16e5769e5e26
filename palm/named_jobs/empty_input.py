"""Records why a job has read no rows, because its sinks treat the two reasons differently.

A file with only a header is a true empty result, and replaces earlier output. An input of zero bytes is usually a
failed export, and replaces nothing. The answer is stored with the end of the input, since a file may grow afterwards.
"""

from __future__ import annotations

from typing import Callable

from palm.named_jobs.connector import JobContext
from palm.named_jobs.iterable_sources import hooks_of
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.stored_records import RecordKind
from palm.ports.journal import Transaction


def examine(job: JobContext) -> Callable[[Transaction], None] | None:
    """Ask a source that has ended without rows. Returns the write that stores its answer, if it has one."""
    is_blank = hooks_of(job.source)._palm_is_blank() if job.sinks else None
    if is_blank is None:
        return None
    return lambda tx: JobRecords(job.id, RecordKind.EMPTY_INPUT).put(tx, pack(is_blank))


def is_blank(tx: Transaction, job: int) -> bool | None:
    """Return the stored answer of `Connector._palm_is_blank`."""
    stored = JobRecords(job, RecordKind.EMPTY_INPUT).get(tx)
    return None if stored is None else bool(unpack(stored))

"""The runs of an incremental job, which reads its source again each time that it is started.

Such a job has one ledger and one series of sequence numbers for life. Whenever it finishes, it stores its totals beside
those of the finish before. The difference is what the run has added, including any attempts that were interrupted.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from palm.errors import UnreadableRecord
from palm.messaging.jobs.message_outcomes import Outcome
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.records import pack
from palm.named_jobs.stored_records import IncrementalRuns, RecordKind, RunTotals
from palm.ports.journal import Transaction


class LastRun(NamedTuple):
    """The difference between the last two finishes of an incremental job.

    Attributes:
        first_sequence: The sequence number of the run's first new message.
        has_retried: Whether the older failures have been sent again.
    """

    files: int
    rows: int
    first_sequence: int
    has_retried: bool

    def __str__(self) -> str:
        return f"this run added {_counted(self.files, 'file')} and {_counted(self.rows, 'row')}"

    def includes(self, failure: Outcome) -> bool:
        """Whether a failure has happened in this run."""
        if failure.sequence is not None and failure.sequence >= self.first_sequence:
            return True
        return self.has_retried and not isinstance(failure.error, UnreadableRecord)  # which is never retried


def count_added(tx: Transaction, job: int, *, files: int = 0, rows: int = 0) -> None:
    """Add to the job's counts. This is not idempotent, so it must be part of one of the job's commits."""
    runs = _load(tx, job)
    runs.files += files
    runs.rows += rows
    _save(tx, job, runs)


def record_finish(tx: Transaction, job: int, owner: str) -> None:
    """End a run, unless the claim `owner` has done so already."""
    runs = _load(tx, job)
    if runs.finisher != owner:
        [(sent, retries)] = tx.execute("SELECT sent, retries FROM palm_jobs WHERE id = ?", [job])
        sent = max(0, sent)  # see `continuation.pin`
        runs.before_last, runs.last = runs.last, RunTotals(runs.files, runs.rows, sent, retries)
        runs.finisher = owner
        _save(tx, job, runs)


def load_last_run(tx: Transaction, job: int) -> LastRun:
    runs = _load(tx, job)
    start, end = runs.before_last, runs.last
    return LastRun(end.files - start.files, end.rows - start.rows, start.sent, end.retries > start.retries)


def load_current_run(tx: Transaction, job: int) -> LastRun:
    """Like `load_last_run`, for the run that has yet to finish."""
    runs = _load(tx, job)
    has_retried = tx.execute("SELECT 1 FROM palm_jobs WHERE id = ? AND retries > ?", [job, runs.last.retries])
    return LastRun(runs.files - runs.last.files, runs.rows - runs.last.rows, runs.last.sent, bool(has_retried))


def _load(tx: Transaction, job: int) -> IncrementalRuns:
    stored = JobRecords(job, RecordKind.INCREMENTAL_RUNS).get(tx)
    return IncrementalRuns() if stored is None else msgspec.msgpack.decode(stored, type=IncrementalRuns)


def _save(tx: Transaction, job: int, runs: IncrementalRuns) -> None:
    JobRecords(job, RecordKind.INCREMENTAL_RUNS).put(tx, pack(runs))


def _counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"

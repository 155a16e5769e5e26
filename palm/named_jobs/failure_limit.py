"""The option `max_failures`: counts a job's failures, and remembers that the job has ended with too many.

Above the limit, a job *withholds* each output that would replace another, and the totals of a reduction:

- Files wait in their sink's hidden directory. The job finishes, and a later run within the limit reopens it.
- A reduction's totals are not committed, and the job stops. The next run computes them again, together with any retried
  messages, so that each key gets one total.

The limit is not stored, because each run may have another.
"""

from __future__ import annotations

import msgspec

from palm.errors import BadRequest
from palm.named_jobs.incremental_runs import load_current_run, load_last_run
from palm.named_jobs.job_records import JobRecords, value_sql
from palm.named_jobs.records import pack
from palm.named_jobs.stored_records import AboveLimit, RecordKind
from palm.named_jobs.streams.tables import RETRIABLE_STEPS
from palm.ports.journal import Statement, Transaction

WAS_ABOVE_LIMIT = f"{value_sql(RecordKind.ABOVE_LIMIT)} IS NOT NULL"
"""A condition for a query of `palm_jobs`."""


class TotalsMissing(Exception):
    """Stops a reduction whose next run must compute some totals again. It does not reach the caller of `run`."""


class TotalsWithheld(TotalsMissing):
    """Stops a reduction that is above the limit."""

    def __init__(self) -> None:
        super().__init__("the totals are withheld, because the job has more failures than max_failures allows")


class FailureLimit:
    """The limit of one run.

    Attributes:
        record: What an earlier run above the limit has stored, or None if there was no such run.
        is_reducing: Whether the results are totals, which are withheld even if they replace nothing.
        has_withheld: Set by a sink that has left files in its hidden directory.
    """

    def __init__(self, max_failures: int | None = None, *, is_incremental: bool = False) -> None:
        self.max_failures = max_failures
        self.record: AboveLimit | None = None
        self.is_reducing = False
        self.has_withheld = False
        self._is_incremental = is_incremental

    def allows(self, failures: int) -> bool:
        return self.max_failures is None or failures <= self.max_failures

    def is_exceeded(self, tx: Transaction, job: int) -> bool:
        """Whether a run whose outcomes are all committed must withhold its output."""
        if self.max_failures is None:
            return False
        # A retry that was queued too late for this run has not succeeded yet. A reduction leaves others queued too.
        return not self.allows(self.count(tx, job, is_finished=False, with_queued=not self.is_reducing))

    def count(self, tx: Transaction, job: int, *, is_finished: bool, with_queued: bool = False) -> int:
        """Count the outcomes that `failures()` lists. In an incremental job, count only those of the latest run."""
        first_sequence, has_retried = 0, True
        messages = "TRUE"
        if self._is_incremental:
            run = (load_last_run if is_finished else load_current_run)(tx, job)
            first_sequence, has_retried = run.first_sequence, run.has_retried
            messages = f"sequence >= {first_sequence:d}" + (" OR state <> 'final'" if has_retried else "")
        is_counted = "TRUE" if with_queued else "state <> 'queued'"
        queries = [f"SELECT count(*) FROM palm_failures WHERE job = ? AND {is_counted} AND ({messages})"]
        if has_retried:
            results = "job = ? AND sequence IS NULL" + ("" if with_queued else " AND is_queued = 0")
            queries += [
                "SELECT coalesce(sum(failures), 0) FROM palm_emitted WHERE job = ?",
                f"SELECT count(DISTINCT id) FROM palm_rejected_results WHERE {results}",
                f"SELECT count(*) FROM palm_stream_failures WHERE {results} AND {RETRIABLE_STEPS}",
            ]
        [counts] = tx.execute("SELECT " + ", ".join(f"({query})" for query in queries), [job] * len(queries))
        return int(sum(counts))

    def can_release(self, tx: Transaction, job: int) -> bool:
        """Whether a finished job has withheld files that this limit lets it publish."""
        record = decode_record(tx.execute(*record_query(job)))
        return record is not None and record.has_withheld and not self.is_exceeded(tx, job)

    def save(self, tx: Transaction, job: int, *, is_exceeded: bool) -> None:
        """Record how a run has ended. An incremental job needs no record, because each of its runs opens the sinks."""
        if self._is_incremental or (self.record is None and not is_exceeded):
            return
        if self.record is None:
            rows = tx.execute(f"SELECT token FROM palm_jobs WHERE id < ? AND {WAS_ABOVE_LIMIT}", [job])
            earlier_tokens = sorted(token for (token,) in rows)
        else:
            earlier_tokens = self.record.earlier_tokens
        JobRecords(job, RecordKind.ABOVE_LIMIT).put(tx, pack(AboveLimit(self.has_withheld, earlier_tokens)))


def check_max_failures(value: int | None) -> int | None:
    if value is not None and (not isinstance(value, int) or isinstance(value, bool) or value < 0):
        raise BadRequest(f"max_failures is {value!r:.80}; it must be a count from 0, or None for no limit")
    return value


def record_query(job: int) -> Statement:
    return JobRecords(job, RecordKind.ABOVE_LIMIT).all_query()


def decode_record(rows: list[tuple[int, bytes, bytes]]) -> AboveLimit | None:
    return msgspec.msgpack.decode(rows[0][2], type=AboveLimit) if rows else None

"""Per-function statistics of an instance, for `_stats` and the metrics. To keep the cost low, messages that finish
together are counted in one step.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Sequence

from palm.core.message import STOPPED, Failure, FunctionCounts, Payload, Status
from palm.core.text.printable import encodable, one_line
from palm.errors import SNOOZED, format_exception_line, location_in
from palm.runtime.user_code.quantiles import Quantiles

MS = 1_000_000

MAX_ERROR_KINDS = 16
"""Bounds a status report, because a program can create exception classes without end."""

_FAILURES = {Status.FAILED, Status.DEAD_LETTERED, Status.UNKNOWN_FATE}


@dataclass(eq=False, slots=True)
class FunctionStats:
    """The statistics of one function. A message's latency is measured from its arrival at the instance until it
    finishes, so the latency includes time spent in the queue.
    """

    count: int = 0
    """The number of messages that have finished. A message that was cancelled or returned to its sender before it
    ran is not counted.
    """
    failed: int = 0
    """The number of finished messages whose function raised an exception, timed out, or crashed its child
    process.
    """
    application_errors: int = 0
    """The number of finished messages that ended with an `ApplicationError`. They do not count as `failed`."""
    in_flight: int = 0
    """Messages that are running or waiting for the function."""
    latency: Quantiles = field(default_factory=Quantiles)
    max_latency_ns: int = 0
    """The longest latency (ns)."""
    total_latency_ns: int = 0
    """The sum of all latencies (ns)."""
    run_time_ns: int = 0
    """The total time spent in the function itself (ns). For a function that takes batches, the duration of each
    call is added once for every message in the batch.

    Callers must add a message's run time to this attribute before they call `record_ends` for that message.
    """
    retried: int = 0
    retry_due: int = 0
    """The time at which the latest scheduled retry is due. Until a retry is due, the message usually waits at its
    sender and not in this instance.
    """
    repeated_retry_due: int = 0
    """The time at which the latest scheduled retry is due, counting only messages that have failed more than
    once.
    """
    failed_runs: dict[str, int] = field(default_factory=dict)
    """The runs that count as `failed` or `retried`, by the kind of their error."""
    _queued_us: int = 0
    _error: tuple[Failure, int] | None = None
    """The last error and its time."""

    @property
    def traceback(self) -> str:
        """The traceback of the last error, or "" if there is none."""
        return "" if self._error is None else self._error[0].remote_traceback

    @property
    def error_kind(self) -> str:
        """The class of the last error, or "" if there is none."""
        return "" if self._error is None else self._error[0].kind

    def record_ends(
        self, payloads: Sequence[Payload], statuses: Sequence[int] | None, latency_ns: int, now: int
    ) -> None:
        """Count messages that have finished, each `latency_ns` nanoseconds after it arrived. `statuses` is None if all
        the messages succeeded.
        """
        count = len(payloads)
        self.in_flight -= count
        if statuses is not None:
            failures = () if _FAILURES.isdisjoint(statuses) else payloads
            stored = sum(isinstance(payload, Failure) and payload.retry is not None for payload in failures)
            retried = statuses.count(Status.BUSY) + stored  # these have run, and will run again
            count -= statuses.count(Status.CANCELLED) + retried
            self.total_latency_ns += latency_ns * retried
            # A cancelled at-most-once message has the status UNKNOWN_FATE too, but no `Failure`.
            errors = [
                error for error in failures if isinstance(error, Failure) and error.kind not in (STOPPED, SNOOZED)
            ]
            self.application_errors += sum(error.retry is None for error in errors if error.status)
            if faults := [error for error in errors if not error.status]:
                for fault in faults:
                    if fault.retry is None:  # `record_retry` has counted the others
                        self.failed += 1
                        self._count_failed_run(fault)
                self._error = faults[0], now
        if count:
            self.count += count
            if latency_ns > self.max_latency_ns:
                self.max_latency_ns = latency_ns
            self.latency.add(latency_ns, count)
            self.total_latency_ns += latency_ns * count

    def record_merge_failure(self, failure: Failure, now: int) -> None:
        """Count an error that occurred while merging the partial results of a reduction.

        A merge error is stored in the merged result, and the message is reported as successful. The error would
        therefore not be counted without this method.
        """
        if failure.status:
            self.application_errors += 1
            return
        self.failed += 1
        self._count_failed_run(failure)
        self._error = failure, now

    def record_retry(self, failure: Failure, now: int, due: int, tries: int) -> None:
        """Record that attempt number `tries` for a message has failed, and that the message will be retried at the time
        `due`.
        """
        self.retried += 1
        self._count_failed_run(failure)
        self.retry_due = max(self.retry_due, due)
        if tries > 1:
            self.repeated_retry_due = max(self.repeated_retry_due, due)
        self._error = failure, now

    def _count_failed_run(self, failure: Failure) -> None:
        kind = encodable(failure.kind)
        if kind in self.failed_runs or len(self.failed_runs) < MAX_ERROR_KINDS:
            self.failed_runs[kind] = self.failed_runs.get(kind, 0) + 1

    def counts(self, name: str, now: int) -> FunctionCounts:
        """Return the function's statistics as `FunctionCounts`.

        Two of the reported totals never decrease between calls of this method: the run time (`ran_us`) and the queue
        time (`took_us - ran_us`).
        """
        # `run_time_ns` is ahead of `total_latency_ns` while a message that has run is waiting for a retry.
        took_us = self.total_latency_ns // 1_000
        self._queued_us = max(self._queued_us, took_us - self.run_time_ns // 1_000)
        counts = FunctionCounts(
            name, self.count, self.failed, self.in_flight, took_us, took_us - self._queued_us, self.latency.by_length()
        )._replace(application_errors=self.application_errors)
        if self._error is None:
            return counts
        failure, at = self._error
        return counts._replace(error=_summary(failure), error_ago_us=(now - at) // 1_000)

    def as_dict(self) -> dict[str, object]:
        latency = {f"p{round(share * 100)}": self.latency.quantile(share) / MS for share in (0.5, 0.9, 0.99)}
        return {
            "count": self.count,
            "failed": self.failed,
            **({"application_errors": self.application_errors} if self.application_errors else {}),
            "in_flight": self.in_flight,
            "latency_ms": {**latency, "max": self.max_latency_ns / MS},
        }


def _summary(failure: Failure) -> str:
    """Summarize a failure in one line. The source location is put first so that it is still visible if the line is
    truncated.
    """
    location, error = location_in(failure.remote_traceback), format_exception_line(failure.kind, failure.text)
    return one_line(f"{location}: {error}" if location else error)

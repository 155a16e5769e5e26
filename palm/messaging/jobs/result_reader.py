"""`ResultReader`, the logic that the blocking and the async iterator over a job's results share."""

from __future__ import annotations

from functools import partial
from typing import Any, Callable

from palm.errors import drop_tracebacks, with_context
from palm.messaging.core import ClientCore
from palm.messaging.jobs.message_outcomes import Outcome, OutcomeReader
from palm.messaging.jobs.progress import ProgressBar
from palm.messaging.jobs.result_wait import ResultWait
from palm.messaging.jobs.runner import JobRunner
from palm.messaging.origin import Origin

SKIPPED: Any = object()
"""Stands for a failed message of a job with `errors="skip"`."""


class ResultReader:
    """Reads one submitted job for its iterator, which does the waiting.

    The iterator gets an item from `pop`, or else from `waits.wait_for`, and yields the item's `value_of`.
    """

    def __init__(self, core: ClientCore, job: JobRunner, timeout: float | None, progress: bool) -> None:
        self.job = job
        self.waits = ResultWait(core, job, timeout)
        self.bar = ProgressBar(job) if progress else None
        self.pop: Callable[[], Any] = job.pop
        if job.origin is not None:
            self.pop = partial(_pop_nested, self.waits, job.origin)
        self.may_prefetch = self.bar is None and job.origin is None
        """Whether the iterator may yield results without calling `pop` and `value_of` for each."""
        self._last_undecodable: int | None = None

    def read_outcomes(self) -> None:
        """Read an `Outcome` for each message instead of the results. Raises ValueError if results were already read."""
        self.pop = OutcomeReader(self.job).pop

    def value_of(self, item: Any) -> Any:
        """Return the value to yield for an item, or `SKIPPED`. Raises the item's error if the job asks for that."""
        job, value = self.job, item
        if self.bar is not None:
            self.bar.step(item.sequence if type(item) is Outcome else item[0])
        if type(item) is not Outcome:
            sequence, value = item
            is_result = isinstance(value, bytes)
            if is_result and job.decoder is not None:
                value, is_result = job.decoder.try_decode(sequence, value, job.route[-1], job.buffer.is_reduced)
                if not is_result and job.errors != "raise":  # a raised error keeps the frames of its cause
                    drop_tracebacks([value])
                if not is_result and sequence != self._last_undecodable:
                    self._last_undecodable = sequence  # the results of one message are consecutive
                    job.counts.undecodable += 1
            if not is_result and job.errors == "raise":
                try:
                    raise with_context(value)
                finally:
                    del item, value  # the error's traceback has this frame, and the cycle would keep the job's payloads
            if not is_result and job.errors == "skip":
                return SKIPPED
        return value

    async def leave(self, error: BaseException | None) -> BaseException | None:
        """Finish the job's middleware, because the iterator raises `error` or is closed. Returns any new exception."""
        if self.bar is not None:
            if self.job.is_closed and not self.job.is_abandoned and error is not None:
                self.bar.step(None)  # the last messages may have had no result
            self.bar.stop()  # free the terminal line for the traceback
        if error is not None and self.job.origin is not None and self.job.origin.on_error is not None:
            await self.job.origin.on_error(self.job.origin, error)
        scope = self.job.take_scope()
        return None if scope is None else await scope.leave(error)

    def drop(self) -> None:
        """Give up the results, because the iterator has been garbage-collected."""
        self.job.abandon_results()
        if scope := self.job.take_scope():
            scope.drop()


def _pop_nested(waits: ResultWait, origin: Origin) -> Any:
    """Pop an item of a nested stream. A slow reader never waits, so every read checks for a cancellation."""
    if origin.on_read is not None:
        origin.on_read()
    waits.follow(origin)
    return waits.job.pop()

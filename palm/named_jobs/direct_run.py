"""The interface between a named job and the engine that runs its splits, if it is a direct job.

The named job still owns the journal, the sinks and the retries of failed rows. It knows nothing of splits or files,
which belong to `palm.direct`.
"""

from __future__ import annotations

import time
from typing import Any, Protocol

from palm.core.message import Instance
from palm.named_jobs.connector import Batch, Connector, JobContext
from palm.named_jobs.job_threads import JobThreads
from palm.named_jobs.sender import SendOptions
from palm.named_jobs.sender_context import SenderContext

RETRY_CHECK_INTERVAL_S = 1.0
"""How long the job's reader waits for the engine before it looks for retries again."""

WIND_DOWN_S = 4.0
"""How long an interrupted run waits for the rows that the workers have finished, each of which may have cost money."""


class DirectEngine(Protocol):
    """Has the workers read a job's source and write its sinks."""

    def prepare(self, context: SenderContext, instance: Instance) -> None:
        """Raise BadRequest unless the server of this instance can run the job. Every run calls this first."""
        ...

    def run(self, run: DirectRun, context: SenderContext) -> bool:
        """Process the rest of the input, and return True once all of it is committed and published.

        The sinks are open only after `JobThreads.wait_until_opened`. If the run is interrupted, collect the workers'
        finished rows, and return False.
        """
        ...


class DirectRun:
    """Runs the engine on a thread of its own, during one run of a job.

    Attributes:
        job: The context with which to open the source.
        options: The options for sending.
        has_begun: Whether an earlier run has committed a row.
        records: The source for the job's reader, which only has to queue retries.
        has_workers_busy: Set by the engine while there may be finished rows to collect.
        is_interrupted: Tells the engine to collect them.
    """

    def __init__(
        self,
        engine: DirectEngine,
        threads: JobThreads,
        job: JobContext,
        options: SendOptions,
        *,
        is_read: bool,
        has_begun: bool,
    ) -> None:
        """`is_read` says that an earlier run has finished the input, so that only retries are left."""
        self.job = job
        self.options = options
        self.has_begun = has_begun
        self.records = _NoRecords(threads)
        self.has_workers_busy = False
        self.is_interrupted = False
        self._gives_up_at = 0.0
        self._engine = engine
        self._threads = threads
        self._is_read = is_read

    def start(self, context: SenderContext, instance: Instance) -> None:
        """Start the engine, given any instance of the route's server."""
        self._engine.prepare(context, instance)
        if not self._is_read:
            self._threads.spawn("reader", lambda: self._run(context))

    def wind_down(self) -> bool:
        """Interrupt the engine, unless that has been done. Returns whether the run can stop now."""
        with self._threads.changed:
            if not self.is_interrupted:
                self.is_interrupted = True
                self._gives_up_at = time.monotonic() + WIND_DOWN_S
                self._threads.changed.notify_all()
        return not self.has_workers_busy or time.monotonic() >= self._gives_up_at

    def _run(self, context: SenderContext) -> None:
        if self._engine.run(self, context):
            self.records.end()
        self.has_workers_busy = False


class _NoRecords(Connector):
    """A source that is empty, and stays open until `end` is called. No row of a direct job passes through a client."""

    def __init__(self, threads: JobThreads) -> None:
        self._threads = threads
        self._has_ended = False

    def end(self) -> None:
        with self._threads.changed:
            self._has_ended = True
            self._threads.changed.notify_all()

    def read(self, position: Any) -> Batch | None:
        if self._threads.wait(lambda: self._has_ended, RETRY_CHECK_INTERVAL_S):
            return None
        return Batch((), position)

    def ack(self, position: Any) -> None:
        """Do nothing, because there are no records."""

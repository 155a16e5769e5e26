"""Waits for a job's next result or its end, with timeouts and warnings about missing servers. Used by both clients."""

from __future__ import annotations

from functools import partial
from math import inf
from typing import Callable

from palm.core.ledger import Ledger
from palm.errors import PalmError, WaitTimeout
from palm.messaging.core import ClientCore
from palm.messaging.jobs.runner import JobRunner
from palm.messaging.missing_servers import WAIT_WARNING_S
from palm.messaging.options import check_seconds
from palm.messaging.origin import CANCELLATION_POLL_S, Origin, Stop
from palm.messaging.steps import Steps, Value, Wake, client_closed_error
from palm.messaging.stopwatch import MAX_STEP_S, POLL_INTERVAL_S, Stopwatch
from palm.runtime.client.engine import ClientEngine
from palm.runtime.user_code.scope import raise_if

READY_TIMEOUT_S = 30.0
"""The default time that a job waits for its servers to appear."""

STALL_TIMEOUT_S = 60.0
"""If the caller has set no timeout, a wait fails once no stage of the route has made progress for this long."""

LIVE_POLL_INTERVAL_S = MAX_STEP_S / 2
"""How often the reader of a live stream wakes up, of which a client may have thousands. A longer wait could be taken
for a pause of the process.
"""

UNLIMITED_POLL_INTERVAL_S = 30.0
"""How often such a reader wakes up if it has no timeout, and its stream has begun. That stream cannot stall, because
the client ends it if its instance is silent.
"""


class ResultWait:
    """Waits for the results or the end of one submitted job. The waiting methods are generators (see
    `palm.messaging.steps`).
    """

    def __init__(self, core: ClientCore, job: JobRunner, timeout: float | None) -> None:
        self.job = job
        self._core = core
        self.timeout = check_seconds("timeout", timeout) or core.timeout
        """The limit on the wait for each result. If the limit is None, a wait continues for as long as the servers make
        progress.
        """
        self._ready_timeout_s = core.ready_timeout or self.timeout or READY_TIMEOUT_S
        self._has_warned = False

    def expect_known_servers(self) -> None:
        """Wait as long for missing servers as a job does that has already reached them."""
        self._ready_timeout_s = max(self._ready_timeout_s, STALL_TIMEOUT_S)

    def wait_for(self, wake: Wake, pop: Callable[[], Value | None]) -> Steps[Value | None]:
        """Wait until `pop` returns a value. Returns None at the end of the job, and raises WaitTimeout or
        NoSuchServer.
        """
        job = self.job
        engine = job.engine or (yield from self._wait_for_engine(wake))
        if engine is None:
            return None
        job.report_consumed()
        stopwatch = Stopwatch(engine.host.now)
        while True:
            has_ended = job.has_ended  # read before `pop`, as nothing is delivered once it is set
            outcome = pop()
            if outcome is not None:
                return outcome
            if job.is_abandoned:
                return None
            if has_ended:
                yield from self._finish(wake, engine)
                return None
            yield from self._pause(wake, engine, stopwatch.seconds(), self.timeout)

    def wait_for_end(self, wake: Wake, timeout_s: float | None) -> Steps[Ledger]:
        """Wait until every message has ended, and return the job's message counts. Results are discarded unless the
        caller has started iterating over them.
        """
        job = self.job
        job.watch(wake)
        if not job.has_reader:
            job.abandon_results()
        engine = job.engine or (yield from self._wait_for_engine(wake))
        if engine is None:
            raise job.take_error() or client_closed_error()
        stopwatch = Stopwatch(engine.host.now)
        while not (job.is_closed or (job.has_ended and job.has_reader)):
            waited_s = stopwatch.seconds()
            if timeout_s is not None and waited_s >= timeout_s:
                description = yield from self._core.call_on_io_thread(wake, job.describe)
                raise WaitTimeout(f"the job is still running after {timeout_s:g} s: {description}")
            yield from self._pause(wake, engine, waited_s, None, inf if timeout_s is None else timeout_s - waited_s)
        raise_if(job.take_error())
        return job.ledger

    def follow(self, origin: Origin) -> None:
        """Act on a cancellation of the message whose function has started this stream."""
        job, engine = self.job, self.job.engine
        if engine is None or job.has_ended:
            return
        stop = origin.poll(engine.host.now())
        if stop is Stop.REQUEST and job.is_live:
            stop = Stop.CANCEL  # a `def` generator would answer only at its next `yield`, which may never come
        if stop is Stop.CANCEL:
            job.cancel()
        elif stop is Stop.REQUEST and job.number is not None:
            self._core.world.submit(partial(engine.request_stop, job.number, (0,)))

    def _wait_for_engine(self, wake: Wake) -> Steps[ClientEngine | None]:
        """Wait for the client to connect, and return the engine, or None if connecting failed."""
        while self.job.engine is None and not self.job.has_ended:
            if self._core.is_closed:
                raise client_closed_error()
            yield POLL_INTERVAL_S
        return self.job.engine

    def _pause(
        self, wake: Wake, engine: ClientEngine, waited_s: float, timeout_s: float | None, max_s: float = inf
    ) -> Steps[None]:
        """Wait once, for up to `max_s`, unless the time is up. Warn about missing servers once per job instead."""
        job, remaining_s = self.job, self._time_left(engine, waited_s, timeout_s)
        if remaining_s <= 0:
            raise (yield from self._timeout_error(wake, engine, waited_s + remaining_s))  # report the limit itself
        if waited_s >= WAIT_WARNING_S and not (self._has_warned or job.is_ready) and job.number is not None:
            self._has_warned = True
            yield from self._core.missing_servers.warn(wake, engine, job.number, remaining_s)
            return
        if (origin := job.origin) is not None:
            origin.wake = wake
            if origin.needs_polling:
                max_s = min(max_s, CANCELLATION_POLL_S)
        if not job.is_live or origin is not None:
            yield min(POLL_INTERVAL_S, remaining_s, max_s)
        elif timeout_s is None and max_s == inf and job.number is not None and engine.has_live_begun(job.number):
            yield UNLIMITED_POLL_INTERVAL_S
        else:
            yield min(LIVE_POLL_INTERVAL_S, remaining_s, max_s)
        if self._core.is_closed and job.number is None:
            raise client_closed_error()

    def _time_left(self, engine: ClientEngine, waited_s: float, timeout_s: float | None) -> float:
        """Return the seconds left before a wait times out. Without `timeout_s`, that depends on the job's progress."""
        job = self.job
        if not job.is_ready:
            return min(self._ready_timeout_s, timeout_s or inf) - waited_s
        if timeout_s is not None:
            return timeout_s - waited_s
        progress_at = None if job.number is None else engine.progress_at(job.number)
        if progress_at is None:
            return POLL_INTERVAL_S
        return STALL_TIMEOUT_S - min(waited_s, (engine.host.now() - progress_at) / 1e9)

    def _timeout_error(self, wake: Wake, engine: ClientEngine, waited_s: float) -> Steps[PalmError]:
        core, job, number = self._core, self.job, self.job.number
        waited_s = round(waited_s, 1)
        if number is None:
            return WaitTimeout(f"no result within {waited_s:g} s: the client's I/O thread is not responding")
        missing = yield from core.missing_servers.find_missing(wake, engine, number, waited_s)
        if missing and not job.is_ready:
            job.cancel()
            return (yield from core.missing_servers.build_error(wake, engine, missing, waited_s))
        description = yield from core.call_on_io_thread(wake, job.describe)
        return WaitTimeout(f"no result within {waited_s:g} s: {description}")

    def _finish(self, wake: Wake, engine: ClientEngine) -> Steps[None]:
        """Close the job after the caller has consumed the last outcome, and check that the job's message counts are
        consistent with each other.
        """
        core, job, number = self._core, self.job, self.job.number
        job.report_consumed()
        if job.is_closed or number is None:
            return
        core.remove_job(job)
        if not core.is_closed:
            yield from core.call_on_io_thread(wake, lambda: engine.close(number))
        job.is_closed = True
        assert job.ledger.adds_up, f"the ledger does not add up: {job.ledger}"

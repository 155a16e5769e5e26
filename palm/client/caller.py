"""The calling thread's side of `call()`. The I/O thread's side is `palm.client.calls`."""

from __future__ import annotations

from typing import Any, Callable, Mapping

from palm.client.calls import Answer, CallJob, not_one_result
from palm.client.dead_letters import DeadLetterStore
from palm.client.engine_handle import EngineHandle
from palm.client.missing_servers import WAIT_WARNING_S, MissingServerReporter
from palm.client.options import check_priority, check_seconds, check_trace
from palm.client.payloads import Values, encoded_payload, form_of_results
from palm.client.steps import Steps, Wake
from palm.client.stopwatch import POLL_INTERVAL_S, Stopwatch
from palm.core.route import Route, RouteText, parse_route
from palm.errors import DeadlineExpired, Overloaded, OverloadedTimeout, PalmError, WaitTimeout
from palm.runtime.client.engine import ClientEngine
from palm.wire.declared import Form
from palm.wire.metadata import encode_metadata
from palm.wire.payloads import form_of_value

CALL_TIMEOUT_S = 60.0

DEADLINE_FACTOR = 1.05
"""The factor by which a call's message deadline exceeds its timeout. The timeout should expire before the deadline,
because `WaitTimeout` explains the cause better than `DeadlineExpired`.
"""

MAX_IDLE_CALL_JOBS = 64
"""The number of idle `CallJob`s that are kept for reuse."""

_OTHER = Form.OTHER


class Caller:
    """Makes the single calls of one client. Thread-safe.

    For each call, this class validates the arguments, passes the payload to the route's `CallJob`, and waits for the
    result. A wait that takes too long ends in an error that explains the cause.
    """

    def __init__(
        self,
        handle: EngineHandle,
        missing_servers: MissingServerReporter,
        *,
        timeout_s: float | None,
        ready_timeout_s: float | None,
        max_payload_bytes: int,
        dead_letter_store: DeadLetterStore | None,
    ) -> None:
        self._handle = handle
        self._world = handle.world
        self._missing_servers = missing_servers
        self._timeout_s = timeout_s
        self._ready_timeout_s = ready_timeout_s
        self._max_payload_bytes = max_payload_bytes
        self._dead_letter_store = dead_letter_store
        self._jobs: dict[tuple[Route, bytes, int], CallJob] = {}

    def reset_after_fork(self) -> None:
        """Discard the calls in a forked child, because they belong to the parent."""
        self._jobs = {}

    def call(
        self,
        wake: Wake,
        route: RouteText,
        payload: object,
        timeout: float | None,
        deadline: float | None = None,
        trace: bytes = b"",
        returns: Any = None,
        priority: int = 0,
        headers: Mapping[str, str] | None = None,
        max_unbatched: int = 1,
    ) -> Steps[Any]:
        """Send one message and return its result, or raise its error. See `Client.call` for the arguments.

        This method is on the critical path of every call, so it skips validating arguments that have their default
        values.
        """
        stages = parse_route(route)
        decoder = None if returns is None else Values(returns)
        if type(payload) is bytes and len(payload) <= self._max_payload_bytes:
            encoded, form = payload, _OTHER
        else:
            encoded = encoded_payload(payload, self._max_payload_bytes, f"the payload of a call to {stages[0]}")
            form = form_of_value(payload, encoded)
        if type(trace) is not bytes or len(trace) not in (0, 16):
            check_trace(trace)
        metadata = b"" if headers is None and not trace else encode_metadata(headers, trace=trace)
        if priority or type(priority) is not int:
            check_priority(priority)
        timeout_s = (timeout is not None and check_seconds("timeout", timeout)) or self._timeout_s or CALL_TIMEOUT_S
        deadline_s = None if deadline is None else check_seconds("deadline", deadline)
        waits_for_deadline = deadline_s is not None and deadline_s <= DEADLINE_FACTOR * timeout_s
        if deadline_s is not None and waits_for_deadline:
            timeout_s = DEADLINE_FACTOR * deadline_s + POLL_INTERVAL_S
        else:
            deadline_s = DEADLINE_FACTOR * timeout_s
        ready_timeout_s = min(timeout_s, self._ready_timeout_s or timeout_s)
        engine = self._handle.engine
        if engine is None or self._handle.is_closed:
            engine = yield from self._handle.connect(wake, timeout)
        now = engine.host.now
        answers: list[bytes | PalmError | None] = []
        jobs: list[CallJob] = []

        def on_answer(value: bytes | PalmError | None) -> None:
            answers.append(value)
            wake()

        def start() -> None:
            job = self._job_for(engine, stages, b"", priority, route)
            jobs.append(job)
            if not trace or (job.is_ready and not engine.has_seen_old_release):
                job.call(encoded, on_answer, expires_ns, form, metadata, max_unbatched)
            elif job.is_ready or job.error is not None:
                start_traced()
            else:
                job.when_ready.append(start_traced)

        def start_traced() -> None:
            if answers:
                return
            # Older servers accept a trace id only per job, so use a separate job for this trace.
            if jobs[0].error is None and engine.drops_metadata(stages):
                jobs[0] = self._job_for(engine, stages, trace, priority, route)
            jobs[0].call(encoded, on_answer, expires_ns, form, metadata)

        started_ns, warn_after_s, timed_out = now(), WAIT_WARNING_S, False
        expires_ns = started_ns + int(deadline_s * 1e9)
        self._world.submit(start)
        try:
            if not answers:
                yield min(POLL_INTERVAL_S, ready_timeout_s)
            if not answers:
                stopwatch = Stopwatch(now, started_ns)
            while not answers:
                waited_s = stopwatch.seconds()
                is_ready = jobs and jobs[0].is_ready
                wait_limit_s = timeout_s if is_ready else ready_timeout_s
                if waited_s >= wait_limit_s:
                    timed_out = True
                    raise (yield from self._timeout_error(wake, engine, jobs, stages, wait_limit_s))
                if waited_s >= warn_after_s:
                    warn_after_s = timeout_s
                    if jobs and not is_ready:
                        yield from self._missing_servers.warn(wake, engine, jobs[0].number, wait_limit_s - waited_s)
                        continue
                yield min(POLL_INTERVAL_S, min(wait_limit_s, warn_after_s) - waited_s)
        finally:
            if not answers:
                answers.append(None)  # stops `start_traced`
                self._cancel_call(jobs, on_answer, timed_out, start_traced)
        value = answers[0]
        if isinstance(value, bytes):
            if decoder is None:
                return value
            decoder.given = form_of_results(engine.directory, stages)
            return decoder.result(0, value, stages[-1])
        if value is None:
            if decoder is not None and decoder.allows_none:
                return None
            if any(engine.directory.declared(stage).is_optional for stage in stages):
                return None
            raise not_one_result(stages, 0)
        if isinstance(value, Overloaded) and not waits_for_deadline:
            timeout_error = OverloadedTimeout(*value.args)
            timeout_error.retry_after = value.retry_after
            raise timeout_error
        if isinstance(value, DeadlineExpired) and not waits_for_deadline:
            # The caller set no deadline, so report the expiry of the implicit one as a timeout. This happens when the
            # calling thread wakes up late.
            raise (yield from self._timeout_error(wake, engine, jobs, stages, timeout_s))
        raise value

    def _job_for(
        self, engine: ClientEngine, route: Route, trace: bytes, priority: int, route_text: RouteText
    ) -> CallJob:
        """Return the long-lived job for calls on this route, creating it if needed. Runs on the I/O thread."""
        job = self._jobs.pop((route, trace, priority), None)
        if job is None or job.error is not None:
            job = CallJob(engine, route, trace, priority, letters=self._dead_letter_store, route_text=route_text)
            if len(self._jobs) >= MAX_IDLE_CALL_JOBS:
                self._end_idle_jobs()
        self._jobs[route, trace, priority] = job  # the dict is in order of last use
        return job

    def _end_idle_jobs(self) -> None:
        """End the least recently used idle `CallJob`s. Idle jobs would accumulate otherwise, because each distinct
        route and priority creates one.
        """
        idle_keys = [key for key, job in self._jobs.items() if job.is_idle]
        for key in idle_keys[: 1 + len(self._jobs) - MAX_IDLE_CALL_JOBS]:
            self._jobs.pop(key).end()

    def _cancel_call(self, jobs: list[CallJob], on_answer: Answer, timed_out: bool, start: Callable[[], None]) -> None:
        def cancel() -> None:
            if jobs and start in jobs[0].when_ready:
                jobs[0].when_ready.remove(start)
            elif jobs:
                jobs[0].forget(on_answer, timed_out)

        try:
            self._world.submit(cancel)
        except PalmError:
            pass  # the client is closed, so there is nothing to cancel

    def _timeout_error(
        self, wake: Wake, engine: ClientEngine, jobs: list[CallJob], route: Route, waited_s: float
    ) -> Steps[PalmError]:
        if not jobs:
            return WaitTimeout(f"call to {route[0]}: the client's I/O thread did not respond within {waited_s:g} s")
        waited_s, number = round(waited_s, 2), jobs[0].number
        missing = yield from self._handle.call_on_io_thread(wake, lambda: engine.node.missing_servers(number))
        if missing:
            return (yield from self._missing_servers.build_error(wake, missing, waited_s))
        revocation = (
            (yield from self._handle.await_on_io_thread(wake, engine.revocation)) if engine.is_in_secure_cluster else ""
        )
        if revocation:
            return WaitTimeout(f"no answer from {' -> '.join(map(str, route))} within {waited_s:g} s: {revocation}")
        description = yield from self._handle.call_on_io_thread(wake, lambda: engine.describe(number))
        return WaitTimeout(f"no answer from {' -> '.join(map(str, route))} within {waited_s:g} s: {description}")

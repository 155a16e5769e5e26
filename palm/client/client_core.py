"""The logic that `Client` and `AsyncClient` share: connecting, calling and waiting.

Each operation is a generator of the type `Steps`, and never blocks. To wait, the generator yields a number of seconds
(None for no limit), and receives True if its `wake` callback was called during the wait. The generator's return value
or exception goes to the user. `Client` performs the waits by blocking a thread, and `AsyncClient` by awaiting a future.
Any thread may call `wake`, after which the generator checks what has changed.
"""

from __future__ import annotations

import asyncio
import os
import threading
from math import inf
from typing import Any, AsyncIterable, Awaitable, Callable, Generator, Iterable, Mapping, TypeVar
from weakref import WeakKeyDictionary

from palm.client.calls import Answer, CallJob, not_one_result
from palm.client.dead_letters import DeadLetterStore
from palm.client.job_runner import FeedMaker, JobRunner, closed
from palm.client.jobs import Job, runner_of
from palm.client.middleware import ClientMiddleware, JobScope
from palm.client.notebook import Cluster
from palm.client.options import Errors
from palm.client.payloads import Values, encoded_payload, form_of_results
from palm.client.stopwatch import POLL_INTERVAL_S, Stopwatch
from palm.core.limits import MAX_PRIORITY, PAYLOAD_CEILING_BYTES
from palm.core.message import Instance
from palm.core.route import Route, RouteText, parse_route
from palm.core.text.names import check_name
from palm.errors import (
    BadRequest,
    DeadlineExpired,
    NoSuchServer,
    Overloaded,
    OverloadedTimeout,
    PalmError,
    WaitTimeout,
    did_you_mean,
)
from palm.ports.journal import Journal
from palm.runtime.client.draining import Departure, drain
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.observer import running_jobs
from palm.runtime.client.running_jobs import RunningJob
from palm.runtime.client.survey import survey
from palm.runtime.client.world import ClientWorld
from palm.runtime.user_code.middleware import TRACING
from palm.wire.declared import Form
from palm.wire.metadata import encode_metadata
from palm.wire.payloads import form_of_value

CALL_TIMEOUT_S = 60.0

SLACK = 1.05
"""The factor by which a call's message deadline exceeds its timeout. The timeout should expire before the deadline,
because `WaitTimeout` explains the cause better than `DeadlineExpired`.
"""

MAX_WINDOW_OPTION = 1_000_000
MAX_WINDOW_BYTES_OPTION = 1 << 40

MAX_IDLE_CALL_JOBS = 64
"""The number of idle `CallJob`s that are kept for reuse."""

CLOSE_TIMEOUT_S = 10.0
"""How long closing a client waits for the I/O thread to stop."""

HINT_S = 5.0
"""How long a client waits for a missing server before it logs a warning that the name may be misspelled."""
HINT_AGAIN_S = 10.0
"""Minimum interval between warnings about the same missing servers."""

LIST_SERVERS_TIMEOUT_S = 2.0
"""How long an error about a missing server waits for the list of existing servers. This wait is short because the
caller's own timeout has already passed.
"""

_OTHER = Form.OTHER

Value = TypeVar("Value")
Runner = TypeVar("Runner", bound=JobRunner)
Wake = Callable[[], None]
Steps = Generator["float | None", bool, Value]
OnConnected = Callable[["ClientEngine | None", "PalmError | None"], None]
"""A callback that receives the `ClientEngine` after a successful connection, or the error after a failed one."""


def check_seconds(name: str, value: float | None) -> float | None:
    """Return `value` if it is a positive number of seconds or None, and raise `BadRequest` otherwise."""
    try:
        is_time = value is None or 0 < value < 1e9
    except TypeError:  # a string (from an environment variable, say) or a timedelta
        is_time = False
    if not is_time:
        raise BadRequest(f"{name} is {value!r:.80}; a number of seconds above 0 is needed, or None")
    return value


def check_count(name: str, value: int, most: int) -> int:
    """Return `value` if it is an integer from 1 to `most`, and raise `BadRequest` otherwise."""
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= most:
        raise BadRequest(f"{name} is {value!r:.80}; a whole number from 1 to {most} is needed")
    return value


def check_trace(trace: bytes) -> bytes:
    """Return `trace` if it is a 16-byte trace id or empty, and raise `BadRequest` otherwise."""
    if not isinstance(trace, bytes) or len(trace) not in (0, 16):
        raise BadRequest(f"trace is {trace!r:.80}; 16 bytes are needed, or none")
    return trace


def check_priority(priority: int) -> int:
    """Return `priority` if it is in range, and raise `BadRequest` otherwise."""
    if type(priority) is bool or not isinstance(priority, int) or abs(priority) > MAX_PRIORITY:
        raise BadRequest(f"priority is {priority!r:.80}; it must be an integer from -{MAX_PRIORITY} to {MAX_PRIORITY}")
    return int(priority)


class ClientCore:
    """One client's connection to the cluster, with its running jobs and calls. Thread-safe.

    The protocol runs in a `ClientEngine` on the I/O thread. This class starts the engine on first use, passes work to
    it from the user's threads, and turns waits that take too long into errors that explain the cause.
    """

    def __init__(
        self,
        world: ClientWorld,
        *,
        timeout: float | None,
        ready_timeout: float | None,
        window: int,
        window_bytes: int,
        max_payload_bytes: int,
        letters: DeadLetterStore | None = None,
        journal: str | os.PathLike[str] | None = None,
        namespace: str = "palm",
    ) -> None:
        """Create an unconnected client. `letters` is the store for dead letters, or None to not store them."""
        self.world = world
        self.namespace = namespace
        self.journal_url = os.environ.get("PALM_JOURNAL", "") if journal is None else os.fspath(journal)
        """The journal URL that the user configured, or "" for the default journal."""
        self._journal = world.journal(self.journal_url) if journal else None  # checks the URL
        self.timeout = check_seconds("timeout", timeout)
        self.ready_timeout = check_seconds("ready_timeout", ready_timeout)
        check_count("window", window, MAX_WINDOW_OPTION)
        self._window = window
        self._window_bytes = check_count("window_bytes", window_bytes, MAX_WINDOW_BYTES_OPTION)
        self.max_payload_bytes = check_count("max_payload_bytes", max_payload_bytes, PAYLOAD_CEILING_BYTES)
        self._letters = letters
        self.middleware: tuple[ClientMiddleware, ...] = ()
        self._lock = threading.RLock()  # reentrant: garbage collection can close a discarded client at any point
        self._engine: ClientEngine | None = None
        self._connecting: list[OnConnected] = []
        self._jobs: dict[int, JobRunner] = {}
        self._calls: dict[tuple[Route, bytes, int], CallJob] = {}
        self._hinted: dict[tuple[str, ...], float] = {}
        """The time of the last warning about each set of missing servers. This record limits repeated warnings when
        thousands of jobs wait for the same server.
        """
        self._latest: Job[Any] | None = None
        self._latest_of: WeakKeyDictionary[object, Job[Any]] = WeakKeyDictionary()
        self.is_closed = False

    def connect(self, wake: Wake, timeout: float | None = None) -> Steps[ClientEngine]:
        """Return the engine, starting it on first use.

        Raises RegistryUnavailable, AuthRefused, or WaitTimeout after `timeout` seconds. The next use tries again.
        """
        if self._engine is not None and not self.is_closed:
            return self._engine
        told: list[tuple[ClientEngine | None, PalmError | None]] = []

        def tell(engine: ClientEngine | None, error: PalmError | None) -> None:
            told.append((engine, error))
            wake()

        self.when_connected(tell)
        left_s = check_seconds("timeout", timeout) or inf
        while not told:
            wait_s = min(POLL_INTERVAL_S, left_s)
            if not (yield wait_s):
                left_s -= wait_s
            if told:
                break
            if self.is_closed:
                raise closed()
            if left_s <= 0:  # without a timeout, the registry client's own deadline ends the loop
                raise WaitTimeout(
                    f"no answer from the registry within {timeout:g} s (is etcd running at the address in PALM_ETCD?)"
                )
        engine, error = told[0]
        if engine is None:
            raise error or closed()
        return engine

    def when_connected(self, tell: OnConnected) -> None:
        """Call `tell` once the client has connected or failed to. The callback may run on the I/O thread."""
        with self._lock:
            if self.is_closed:
                raise closed()
            engine = self._engine
            first = engine is None and not self._connecting
            if engine is None:
                self._connecting.append(tell)
        if engine is not None:
            tell(engine, None)
        elif first:
            try:
                self.world.begin(self._started)
            except BaseException:  # includes Ctrl-C; otherwise the next use would wait forever for this attempt
                self._started(None, None)
                raise

    @property
    def is_connected(self) -> bool:
        return self._engine is not None and not self.is_closed

    @property
    def has_jobs(self) -> bool:
        return bool(self._jobs)

    def _started(self, engine: ClientEngine | None, error: PalmError | None) -> None:
        with self._lock:
            self._engine = engine
            waiting, self._connecting = self._connecting, []
        for tell in waiting:
            tell(engine, error)

    def reset_after_fork(self) -> None:
        """Forget the connection, jobs and calls in a forked child, because they belong to the parent."""
        self._lock = threading.RLock()
        self._engine, self._connecting, self._calls = None, [], {}
        for job in self.jobs:
            job.disown_after_fork()
        self._jobs = {}

    def close(self) -> bool:
        """Mark the client as closed, and stop reading the payloads of all jobs.

        Returns True only on the first call. The caller that receives True must then stop the client's I/O thread and
        connections (`world`).
        """
        with self._lock:
            if self.is_closed:
                return False
            self.is_closed = True
        for job in list(self._jobs.values()):
            job.report_taken()
            job.stop_source()
        if self._journal is not None:
            self._journal.close()
        return True

    # -- the journal --------------------------------------------------------------------------------------------------

    @property
    def journal(self) -> Journal:
        """The client's journal. Use it only inside `offload`, or on a thread from `world.spawn`."""
        if self._journal is None:
            self._journal = self.world.journal(self.journal_url)
        return self._journal

    def offload(self, wake: Wake, work: Callable[[], Value]) -> Steps[Value]:
        """Call `work` on a new thread of the client's process, and return its value or raise its exception.

        The client need not be connected. `work` may block, and may use `time`, `threading` and the journal.
        """
        values: list[Value] = []
        errors: list[BaseException] = []

        def run() -> None:
            try:
                values.append(work())
            except BaseException as error:  # raised again in the caller's thread
                errors.append(error)
            wake()

        if self.is_closed:
            raise closed()
        self.world.spawn("work", run)
        while not (values or errors):
            yield POLL_INTERVAL_S
        if errors:
            raise errors.pop()
        return values[0]

    # -- jobs ---------------------------------------------------------------------------------------------------------

    @property
    def jobs(self) -> list[JobRunner]:
        """The jobs that have been submitted and have not finished."""
        return list(self._jobs.values())

    def new_runner(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        ordered: bool,
        errors: Errors,
        deadline: float | None,
        at_most_once: bool,
        window: int | None,
        trace: bytes,
        priority: int = 0,
        session: str = "",
        kind: type[Runner],
        returns: Any = None,
        headers: Mapping[str, str] | None = None,
    ) -> Runner:
        """Validate a job's options and create its runner, of class `kind`. Nothing is sent before `start`."""
        return kind(
            payloads,
            parse_route(route),
            ordered=ordered,
            errors=errors,
            deadline_s=check_seconds("deadline", deadline),
            at_most_once=at_most_once,
            window=self._window if window is None else check_count("window", window, MAX_WINDOW_OPTION),
            window_bytes=self._window_bytes,
            max_payload_bytes=self.max_payload_bytes,
            letters=self._letters,
            route_text=route,
            trace=check_trace(trace),
            priority=check_priority(priority),
            session=check_name("session", session) if session else "",
            values=None if returns is None else Values(returns),
            metadata=encode_metadata(headers),
        )

    def remember(self, job: Job[Any]) -> None:
        """Make `job` the one that `submit()` starts when it is called without an argument."""
        self._latest = self._latest_of[_caller()] = job

    def to_submit(self, job: Job[Any] | None) -> Job[Any]:
        """Mark a job as submitted and return it. The default is the last job that this thread or task created."""
        job = job or self._latest_of.get(_caller()) or self._latest
        if job is None:
            raise ValueError("there is no job to submit: create one with client.job(payloads, route)")
        if not isinstance(job, Job):
            raise TypeError(
                f"submit takes a job from client.job(payloads, route), not {job!r:.80}; use call for one message"
            )
        runner = runner_of(job)
        if runner.was_submitted:
            raise ValueError("the job was already submitted: create a new one")
        runner.was_submitted = True
        if self._latest is job:
            self._latest = None
        self._latest_of.pop(_caller(), None)
        return job

    def start(
        self,
        job: JobRunner,
        wake: Wake,
        make_feed: FeedMaker | None = None,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """Start sending a job's messages once the client is connected. `wake` is called when the job has new results or
        changes state. `loop` is the event loop of an `AsyncClient`, on which its async middleware runs.
        """
        if (self.middleware or TRACING) and not job.is_part_of_named_job:
            job.scope = JobScope(self.middleware, job, loop)
        self._jobs[id(job)] = job
        job.attach(wake, self.forget, make_feed)

        def begin(engine: ClientEngine | None, error: PalmError | None) -> None:
            if engine is None:
                self.forget(job)
                job.ended(error)
            else:
                job.engine = engine
                self.world.submit(lambda: job.open(self.world, engine))

        def admitted(error: BaseException | None) -> None:
            if error is None:
                self.when_connected(begin)
            else:
                job.error = error
                begin(None, None)

        if job.scope is None:
            self.when_connected(begin)
        else:
            job.scope.enter(admitted)

    def forget(self, job: JobRunner) -> None:
        self._jobs.pop(id(job), None)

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
        values = None if returns is None else Values(returns)
        if type(payload) is bytes and len(payload) <= self.max_payload_bytes:
            message, form = payload, _OTHER
        else:
            message = encoded_payload(payload, self.max_payload_bytes, f"the payload of a call to {stages[0]}")
            form = form_of_value(payload, message)
        if type(trace) is not bytes or len(trace) not in (0, 16):
            check_trace(trace)
        metadata = b"" if headers is None and not trace else encode_metadata(headers, trace=trace)
        if priority or type(priority) is not int:
            check_priority(priority)
        limit_s = (timeout is not None and check_seconds("timeout", timeout)) or self.timeout or CALL_TIMEOUT_S
        deadline_s = None if deadline is None else check_seconds("deadline", deadline)
        waits_to_the_end = deadline_s is not None and deadline_s <= SLACK * limit_s
        if deadline_s is not None and waits_to_the_end:
            limit_s = SLACK * deadline_s + POLL_INTERVAL_S
        else:
            deadline_s = SLACK * limit_s
        ready_s = min(limit_s, self.ready_timeout or limit_s)
        engine = self._engine
        if engine is None or self.is_closed:
            engine = yield from self.connect(wake, timeout)
        now = engine.host.now
        answers: list[bytes | PalmError | None] = []
        calls: list[CallJob] = []

        def answer(value: bytes | PalmError | None) -> None:
            answers.append(value)
            wake()

        def start() -> None:
            job = self._call_job(engine, stages, b"", priority, route)
            calls.append(job)
            if not trace or (job.is_ready and not engine.has_seen_old_release):
                job.call(message, answer, expires, form, metadata, max_unbatched)
            elif job.is_ready or job.error is not None:
                start_traced()
            else:
                job.when_ready.append(start_traced)

        def start_traced() -> None:
            if answers:
                return
            # Older servers accept a trace id only per job, so use a separate job for this trace.
            if calls[0].error is None and engine.drops_metadata(stages):
                calls[0] = self._call_job(engine, stages, trace, priority, route)
            calls[0].call(message, answer, expires, form, metadata)

        began, hint_s, timed_out = now(), HINT_S, False
        expires = began + int(deadline_s * 1e9)
        self.world.submit(start)
        try:
            if not answers:
                yield min(POLL_INTERVAL_S, ready_s)
            if not answers:
                stopwatch = Stopwatch(now, began)
            while not answers:
                waited_s = stopwatch.seconds()
                is_ready = calls and calls[0].is_ready
                due_s = limit_s if is_ready else ready_s
                if waited_s >= due_s:
                    timed_out = True
                    raise (yield from self._call_timeout_error(wake, engine, calls, stages, due_s))
                if waited_s >= hint_s:
                    hint_s = limit_s
                    if calls and not is_ready:
                        yield from self.hint(wake, engine, calls[0].number, due_s - waited_s)
                        continue
                yield min(POLL_INTERVAL_S, min(due_s, hint_s) - waited_s)
        finally:
            if not answers:
                answers.append(None)  # stops `start_traced`
                self._forget_call(calls, answer, timed_out, start_traced)
        value = answers[0]
        if isinstance(value, bytes):
            if values is None:
                return value
            values.given = form_of_results(engine.directory, stages)
            return values.result(0, value, stages[-1])
        if value is None:
            if values is not None and values.allows_none:
                return None
            if any(engine.directory.declared(stage).is_optional for stage in stages):
                return None
            raise not_one_result(stages, 0)
        if isinstance(value, Overloaded) and not waits_to_the_end:
            rejected = OverloadedTimeout(*value.args)
            rejected.retry_after = value.retry_after
            raise rejected
        if isinstance(value, DeadlineExpired) and not waits_to_the_end:
            # The caller set no deadline, so report the expiry of the implicit one as a timeout. This happens when the
            # calling thread wakes up late.
            raise (yield from self._call_timeout_error(wake, engine, calls, stages, limit_s))
        raise value

    def _call_job(self, engine: ClientEngine, route: Route, trace: bytes, priority: int, text: RouteText) -> CallJob:
        """Return the long-lived job for calls on this route, creating it if needed. Runs on the I/O thread."""
        standing = self._calls.pop((route, trace, priority), None)
        if standing is None or standing.error is not None:
            standing = CallJob(engine, route, trace, priority, letters=self._letters, route_text=text)
            if len(self._calls) >= MAX_IDLE_CALL_JOBS:
                self._end_idle_calls()
        self._calls[route, trace, priority] = standing  # the dict is in order of last use
        return standing

    def _end_idle_calls(self) -> None:
        """End the least recently used idle `CallJob`s. Idle jobs would accumulate otherwise, because each distinct
        route and priority creates one.
        """
        idle = [key for key, standing in self._calls.items() if standing.is_idle]
        for key in idle[: 1 + len(self._calls) - MAX_IDLE_CALL_JOBS]:
            self._calls.pop(key).end()

    def _forget_call(self, calls: list[CallJob], answer: Answer, timed_out: bool, start: Callable[[], None]) -> None:
        def forget() -> None:
            if calls and start in calls[0].when_ready:
                calls[0].when_ready.remove(start)
            elif calls:
                calls[0].forget(answer, timed_out)

        try:
            self.world.submit(forget)
        except PalmError:
            pass  # the client is closed, so there is nothing to cancel

    def _call_timeout_error(
        self, wake: Wake, engine: ClientEngine, calls: list[CallJob], route: Route, waited_s: float
    ) -> Steps[PalmError]:
        if not calls:
            return WaitTimeout(f"call to {route[0]}: the client's I/O thread did not respond within {waited_s:g} s")
        waited_s, number = round(waited_s, 2), calls[0].number
        missing = yield from self.ask(wake, lambda: engine.node.missing(number))
        if missing:
            return (yield from self.no_such_server(wake, missing, waited_s))
        revoked = (yield from self.run(wake, engine.revocation)) if engine.is_in_secure_cluster else ""
        if revoked:
            return WaitTimeout(f"no answer from {' -> '.join(map(str, route))} within {waited_s:g} s: {revoked}")
        described = yield from self.ask(wake, lambda: engine.describe(number))
        return WaitTimeout(f"no answer from {' -> '.join(map(str, route))} within {waited_s:g} s: {described}")

    # -- inspecting the cluster ---------------------------------------------------------------------------------------

    def instances(self, wake: Wake) -> Steps[list[Instance]]:
        """List the instances in the registry."""
        engine = yield from self.connect(wake)
        return (yield from self.run(wake, engine.instances))

    def survey(self, wake: Wake) -> Steps[Cluster]:
        """List all instances and ask each for its current state."""
        engine = yield from self.connect(wake)
        return Cluster((yield from self.run(wake, lambda: survey(engine))))

    def running_jobs(self, wake: Wake) -> Steps[list[RunningJob]]:
        """List the jobs of all clients that have been running for at least five seconds."""
        engine = yield from self.connect(wake)
        return (yield from self.run(wake, lambda: running_jobs(engine)))

    def drain(self, wake: Wake, server: str, instance: str, timeout: float) -> Steps[list[Departure]]:
        """Drain instances of a server, and return their progress once all have left or `timeout` has passed."""
        patience = round((check_seconds("timeout", timeout) or 0) * 1e9)
        check_name("server", server)
        engine = yield from self.connect(wake)
        return (yield from self.run(wake, lambda: drain(engine, server, instance, patience)))

    def hint(self, wake: Wake, engine: ClientEngine, number: int, left_s: float) -> Steps[None]:
        """Log a warning that names the missing servers that job `number` is waiting for."""
        if self.world.warn is None:
            return
        missing = yield from self.ask(wake, lambda: engine.node.missing(number))
        names, now_s = tuple(missing), engine.host.now() / 1e9
        self._hinted = {names: at_s for names, at_s in self._hinted.items() if now_s - at_s < HINT_AGAIN_S}
        if missing and names not in self._hinted:
            self._hinted[names] = now_s
            error = yield from self.no_such_server(wake, missing, HINT_S)
            self.world.warn(f"waiting for {left_s:.0f} s more: {error}")

    def no_such_server(self, wake: Wake, missing: list[str], waited_s: float) -> Steps[PalmError]:
        """Build the error for servers that did not appear. The message lists the existing servers and suggests
        similar names.
        """
        engine = yield from self.connect(wake)
        try:
            instances = yield from self.run(wake, engine.instances, LIST_SERVERS_TIMEOUT_S)
        except PalmError as error:
            return NoSuchServer(f"no live instance of server {', '.join(missing)} after {waited_s:g} s; {error}")
        # A missing server can still be in the registry, if the client has found it unusable.
        known = sorted({instance.server for instance in instances} - set(missing))
        names = ", ".join(repr(name) + did_you_mean(name, known) for name in missing)
        there = f"registered servers: {', '.join(known)}" if known else "no server is registered"
        return NoSuchServer(
            f"no live instance of server {names} after {waited_s:g} s; {there} "
            "(start it with `palm run`, and check --etcd and --namespace on both sides)"
        )

    # -- running code on the I/O thread -------------------------------------------------------------------------------

    def ask(self, wake: Wake, question: Callable[[], Value]) -> Steps[Value]:
        """Call `question` on the I/O thread and return its value."""
        answers: list[Value] = []

        def ask() -> None:
            answers.append(question())
            wake()

        self.world.submit(ask)
        while not answers:
            if not (yield POLL_INTERVAL_S) and not answers:
                if self.is_closed:
                    raise closed()
                self.world.submit(wake)  # raises if the I/O thread has stopped; otherwise it is just busy
        return answers[0]

    def run(self, wake: Wake, make: Callable[[], Awaitable[Value]], limit_s: float = inf) -> Steps[Value]:
        """Run a coroutine on the I/O thread and return its value, or raise its error."""
        engine = yield from self.connect(wake)
        begin = engine.host.now()
        values: list[Value] = []
        errors: list[PalmError] = []
        ended: list[bool] = []

        async def main() -> None:
            try:
                values.append(await make())
            except PalmError as error:
                errors.append(error)
            finally:
                ended.append(True)
                wake()

        self.world.submit(lambda: _spawn(engine, main()))
        while not ended:
            left_s = limit_s - (engine.host.now() - begin) / 1e9
            if left_s <= 0:
                raise WaitTimeout(f"the registry has not answered for {limit_s:g} s")
            yield min(POLL_INTERVAL_S, left_s)  # registry requests have their own deadlines
            if self.is_closed:
                raise closed()
        if errors:
            raise errors[0]
        return values[0]


def _caller() -> object:
    """Return the current asyncio task, or the current thread if there is none."""
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()


def _spawn(engine: ClientEngine, coroutine: Any) -> None:
    engine.host.spawn(coroutine, "client.run")

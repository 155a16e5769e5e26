"""The state that `Client` and `AsyncClient` share: the connection, the running jobs and the journal.

Operations that wait are generators, as described in `palm.messaging.steps`.
"""

from __future__ import annotations

import asyncio
import os
import threading
from math import inf
from typing import Any, AsyncIterable, Awaitable, Callable, Iterable, Mapping, TypeVar
from weakref import WeakKeyDictionary

from palm.core.event import JobSpec
from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.core.route import RouteText, parse_route
from palm.core.text.names import check_name
from palm.errors import PalmError, WaitTimeout, with_definite
from palm.messaging.calls.caller import Caller
from palm.messaging.dead_letters.file_store import DeadLetterStore
from palm.messaging.jobs.job import Job, runner_of
from palm.messaging.jobs.runner import FeedFactory, JobRunner, MessageMetadata
from palm.messaging.middleware import ClientMiddleware, JobScope
from palm.messaging.missing_servers import MissingServerReporter
from palm.messaging.options import Errors, check_count, check_priority, check_seconds, check_trace
from palm.messaging.origin import Origin
from palm.messaging.steps import Steps, Value, Wake, client_closed_error, run_steps
from palm.messaging.stopwatch import POLL_INTERVAL_S
from palm.ports.journal import Journal
from palm.runtime.client.draining import Departure, drain
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.world import ClientWorld
from palm.runtime.user_code.middleware import TRACING
from palm.wire.metadata import encode_metadata

MAX_WINDOW_OPTION = 1_000_000
MAX_WINDOW_BYTES_OPTION = 1 << 40

Runner = TypeVar("Runner", bound=JobRunner)


OnConnected = Callable[["ClientEngine | None", "PalmError | None"], None]
"""A callback that receives the `ClientEngine` after a successful connection, or the error after a failed one."""


class ClientCore:
    """One client's connection to the cluster, with its running jobs and calls. Thread-safe."""

    def __init__(
        self,
        world: ClientWorld,
        *,
        timeout: float | None,
        ready_timeout: float | None,
        window: int,
        window_bytes: int,
        max_payload_bytes: int,
        dead_letter_store: DeadLetterStore | None = None,
        journal: str | os.PathLike[str] | None = None,
        namespace: str = "palm",
    ) -> None:
        """Create an unconnected client. Without a `dead_letter_store`, dead letters are not saved."""
        self.world = world
        self.engine: ClientEngine | None = None
        self.is_closed = False
        self._lock = threading.RLock()  # reentrant: garbage collection can close a discarded client at any point
        self._connect_callbacks: list[OnConnected] = []
        self.namespace = namespace
        self.journal_url = os.environ.get("PALM_JOURNAL", "") if journal is None else os.fspath(journal)
        """The journal URL that the user configured, or "" for the default journal."""
        self._journal = world.journal(self.journal_url) if journal else None  # checks the URL
        self.timeout = check_seconds("timeout", timeout)
        self.ready_timeout = check_seconds("ready_timeout", ready_timeout)
        self._window = check_count("window", window, MAX_WINDOW_OPTION)
        self._window_bytes = check_count("window_bytes", window_bytes, MAX_WINDOW_BYTES_OPTION)
        self.max_payload_bytes = check_count("max_payload_bytes", max_payload_bytes, PAYLOAD_CEILING_BYTES)
        self._dead_letter_store = dead_letter_store
        self.find_origin: Callable[[], Origin | None] | None = None
        """In a server's own client, returns the function that is making a call."""
        self.middleware: tuple[ClientMiddleware, ...] = ()
        self._jobs: dict[int, JobRunner] = {}
        self._latest_job: Job[Any] | None = None
        self._latest_job_by_caller: WeakKeyDictionary[object, Job[Any]] = WeakKeyDictionary()
        self.missing_servers = MissingServerReporter(self)
        self.caller = Caller(
            self,
            self.missing_servers,
            timeout_s=self.timeout,
            ready_timeout_s=self.ready_timeout,
            max_payload_bytes=self.max_payload_bytes,
            dead_letter_store=dead_letter_store,
        )
        self.call: Callable[..., Steps[Any]] = self.caller.call

    def copy_to(self, world: ClientWorld, namespace: str) -> ClientCore:
        """Return an unconnected client with the same options in a simulated `world`. It saves no dead letters."""
        core = ClientCore(
            world,
            timeout=self.timeout,
            ready_timeout=self.ready_timeout,
            window=self._window,
            window_bytes=self._window_bytes,
            max_payload_bytes=self.max_payload_bytes,
            journal=self.journal_url or None,
            namespace=namespace,
        )
        core.middleware = self.middleware
        return core

    def reset_after_fork(self) -> None:
        """In a forked child process, discard the inherited connection, jobs and calls, which belong to the parent
        process.
        """
        self._lock = threading.RLock()
        self.engine, self._connect_callbacks = None, []
        self.caller.reset_after_fork()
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
            job.report_consumed()
            job.stop_source()
        if self._journal is not None:
            self._journal.close()
        return True

    # -- the engine, which may only be used on the I/O thread ---------------------------------------------------------

    def run_steps(self, steps: Callable[[Wake], Steps[Value]]) -> Value:
        """Drive a `Steps` generator to completion, blocking this thread whenever it yields a wait."""
        signal = self.world.create_signal()
        return run_steps(steps(signal.set), signal)

    def connect(self, wake: Wake, timeout: float | None = None) -> Steps[ClientEngine]:
        """Return the engine, starting it on first use.

        Raises RegistryUnavailable, AuthRefused, or WaitTimeout after `timeout` seconds. The error is definite, because
        nothing has been sent. The next use of the client tries to connect again.
        """
        if self.engine is not None and not self.is_closed:
            return self.engine
        outcomes: list[tuple[ClientEngine | None, PalmError | None]] = []

        def on_connected(engine: ClientEngine | None, error: PalmError | None) -> None:
            outcomes.append((engine, error))
            wake()

        self.when_connected(on_connected)
        remaining_s = check_seconds("timeout", timeout) or inf
        while not outcomes:
            wait_s = min(POLL_INTERVAL_S, remaining_s)
            if not (yield wait_s):
                remaining_s -= wait_s
            if outcomes:
                break
            if self.is_closed:
                raise client_closed_error()
            if remaining_s <= 0:  # without a timeout, the registry client's own deadline ends the loop
                text = f"no answer from the registry within {timeout:g} s"
                raise with_definite(WaitTimeout(f"{text} (is etcd running at the address in PALM_ETCD?)"), True)
        engine, error = outcomes[0]
        if engine is None:
            raise with_definite(error or client_closed_error(), True)
        return engine

    def when_connected(self, callback: OnConnected) -> None:
        """Call `callback` once the client has connected or failed to connect, possibly on another thread."""
        if self.engine is not None and not self.is_closed:
            callback(self.engine, None)
        else:
            self.world.shield(lambda: self._begin(callback))

    def _begin(self, callback: OnConnected) -> None:
        with self._lock:
            if self.is_closed:
                raise client_closed_error()
            engine = self.engine
            is_first_attempt = engine is None and not self._connect_callbacks
            if engine is None:
                self._connect_callbacks.append(callback)
        if engine is not None:
            callback(engine, None)
        elif is_first_attempt:
            try:
                self.world.begin(self._on_connected)
            except BaseException:  # otherwise the next use would wait forever for this attempt
                self._on_connected(None, None)
                raise

    @property
    def is_connected(self) -> bool:
        return self.engine is not None and not self.is_closed

    def _on_connected(self, engine: ClientEngine | None, error: PalmError | None) -> None:
        with self._lock:
            self.engine = engine
            callbacks, self._connect_callbacks = self._connect_callbacks, []
        for callback in callbacks:
            callback(engine, error)

    def call_on_io_thread(self, wake: Wake, function: Callable[[], Value]) -> Steps[Value]:
        """Call `function` on the I/O thread and return its value."""
        values: list[Value] = []

        def run() -> None:
            values.append(function())
            wake()

        self.world.submit(run)
        while not values:
            if not (yield POLL_INTERVAL_S) and not values:
                if self.is_closed:
                    raise client_closed_error()
                self.world.submit(wake)  # raises if the I/O thread has stopped; otherwise it is just busy
        return values[0]

    def await_on_io_thread(
        self, wake: Wake, work: Callable[[ClientEngine], Awaitable[Value]], timeout_s: float = inf
    ) -> Steps[Value]:
        """Connect, await `work(engine)` on the I/O thread, and return its value or raise its error."""
        engine = yield from self.connect(wake)
        started_ns = engine.host.now()
        values: list[Value] = []
        errors: list[PalmError] = []
        ended: list[bool] = []

        async def main() -> None:
            try:
                values.append(await work(engine))
            except PalmError as error:
                errors.append(error)
            finally:
                ended.append(True)
                wake()

        self.world.submit(lambda: _spawn(engine, main()))
        while not ended:
            remaining_s = timeout_s - (engine.host.now() - started_ns) / 1e9
            if remaining_s <= 0:
                raise WaitTimeout("the registry has not answered (is etcd running, and does it have a quorum?)")
            yield min(POLL_INTERVAL_S, remaining_s)  # registry requests have their own deadlines
            if self.is_closed:
                raise client_closed_error()
        if errors:
            raise errors[0]
        return values[0]

    # -- the journal --------------------------------------------------------------------------------------------------

    @property
    def journal(self) -> Journal:
        """The client's journal database. Use the journal only in a function passed to `offload`, or on a thread started
        by `world.spawn`.
        """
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
            raise client_closed_error()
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

    def job_spec(
        self,
        route: RouteText,
        *,
        deadline: float | None = None,
        at_most_once: bool = False,
        window: int | None = None,
        trace: bytes = b"",
        priority: int = 0,
        session: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> JobSpec:
        """Validate the options that decide how a job's messages are sent."""
        deadline_s = check_seconds("deadline", deadline)
        return JobSpec(
            route=parse_route(route),
            deadline=None if deadline_s is None else int(deadline_s * 1e9),
            at_most_once=at_most_once,
            window=self._window if window is None else check_count("window", window, MAX_WINDOW_OPTION),
            window_bytes=self._window_bytes,
            trace=check_trace(trace),
            priority=check_priority(priority),
            session=check_name("session", session) if session else "",
            metadata=encode_metadata(headers),
        )

    def new_runner(
        self,
        runner_class: type[Runner],
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        spec: JobSpec,
        *,
        ordered: bool = False,
        errors: Errors = "yield",
        returns: Any = None,
        message_metadata: MessageMetadata | None = None,
    ) -> Runner:
        """Create a job's runner. Nothing is sent before `start_job`."""
        return runner_class(
            payloads,
            spec,
            route,
            ordered=ordered,
            errors=errors,
            returns=returns,
            max_payload_bytes=self.max_payload_bytes,
            dead_letter_store=self._dead_letter_store,
            on_closed=self.remove_job,
            message_metadata=message_metadata,
        )

    def set_default_job(self, job: Job[Any]) -> None:
        """Make `job` the one that `submit()` starts when it is called without an argument."""
        self._latest_job = self._latest_job_by_caller[_current_task_or_thread()] = job

    def mark_submitted(self, job: Job[Any] | None, client: object) -> Job[Any]:
        """Mark a job as submitted through `client`, and return it. If no job is given, use the job that this thread or
        asyncio task created most recently.
        """
        job = job or self._latest_job_by_caller.get(_current_task_or_thread()) or self._latest_job
        if job is None:
            raise ValueError("there is no job to submit: create one with client.job(payloads, route)")
        if not isinstance(job, Job):
            raise TypeError(
                f"submit takes a job from client.job(payloads, route), not {job!r:.80}; use call for one message"
            )
        runner = runner_of(job)
        if runner.was_submitted:
            raise ValueError("the job was already submitted: create a new one")
        runner.was_submitted, runner.client = True, client
        if self._latest_job is job:
            self._latest_job = None
        self._latest_job_by_caller.pop(_current_task_or_thread(), None)
        return job

    def start_job(
        self,
        job: JobRunner,
        wake: Wake,
        make_feed: FeedFactory | None = None,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """Start sending a job's messages once the client is connected. `wake` is called when the job has new results or
        changes state. `loop` is the event loop of an `AsyncClient`, on which its async middleware runs.
        """
        if (self.middleware or TRACING) and not job.is_part_of_named_job:
            job.scope = JobScope(self.middleware, job, loop)
        job.attach(wake, make_feed)

        def on_connected(engine: ClientEngine | None, error: PalmError | None) -> None:
            if engine is None:
                self.remove_job(job)
                job.ended(error)
            else:
                job.engine = engine
                self.world.submit(lambda: job.open(self.world, engine))

        def on_middleware_entered(error: BaseException | None) -> None:
            if error is None:
                self.when_connected(on_connected)
            else:
                job.error = error
                on_connected(None, None)

        try:
            self._jobs[id(job)] = job
            if job.scope is None:
                self.when_connected(on_connected)
            else:
                job.scope.enter(on_middleware_entered)
        except BaseException:  # from a signal handler; `close` would wait forever for a job that never opens
            self.remove_job(job)
            job.stop()
            raise

    def remove_job(self, job: JobRunner) -> None:
        self._jobs.pop(id(job), None)

    # -- managing the cluster -----------------------------------------------------------------------------------------

    def drain(self, wake: Wake, server: str, instance: str, timeout: float) -> Steps[list[Departure]]:
        """Ask instances of a server to finish their current work and exit. Returns each instance's drain progress once
        all of them have exited or `timeout` has passed.
        """
        timeout_ns = round((check_seconds("timeout", timeout) or 0) * 1e9)
        check_name("server", server)
        return self.await_on_io_thread(wake, lambda engine: drain(engine, server, instance, timeout_ns))


def _current_task_or_thread() -> object:
    """Return the current asyncio task, or the current thread if there is none."""
    return (asyncio._get_running_loop() and asyncio.current_task()) or threading.current_thread()


def _spawn(engine: ClientEngine, coroutine: Any) -> None:
    engine.host.spawn(coroutine, "client.run")

"""What users call: `Client`. Its twin for coroutines is `palm.client.aclient`; what both decide is
`palm.client.client_core`.

A client opens a world (a thread with an event loop, or the simulator), and jobs stream through it.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any, Awaitable, Callable, Iterable, Literal, Self, TypeVar, Unpack, overload

from palm.client.client_core import Steps, Wake
from palm.client.connection import ClientConnection
from palm.client.job_runner import JobRunner
from palm.client.jobs import Job, Result, check_source, runner_of
from palm.client.notebook import Cluster
from palm.client.options import CallOptions, Errors, JobOptions, MapOptions
from palm.client.progress import Bar
from palm.client.result_wait import ResultWait
from palm.client.results import Results, perform
from palm.client.store import Operations, Store
from palm.client.unattended import finish
from palm.core.message import Instance
from palm.core.route import RouteText
from palm.errors import PalmError
from palm.observe.ledger import Ledger
from palm.runtime.client.draining import Departure
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.running_jobs import RunningJob

Value = TypeVar("Value")


class Client(ClientConnection):
    """Streams jobs through the servers of a cluster. Use it in a `with` block, or call `close`.

    `etcd` is an endpoint `host:port`, several separated by commas, or a sequence of them. Default: the environment
    variable PALM_ETCD, then 127.0.0.1:2379. `namespace` is the name of the cluster. `timeout` (seconds) is the default
    for all waits. `ready_timeout` is how long to wait for the servers of a route to appear, if that is to be shorter.
    `dead_letters` is the folder for dead letters, which `palm dlq` reads (default: PALM_DLQ, then palm in the user's
    state directory; "" keeps none). `record` is a file to which a recording for `palm calibrate` is appended (default:
    PALM_RECORD; "" records nothing).

    A client connects at its first use. If that fails, the next use tries again. Several threads may use a client, but
    the results of one job belong to one thread.
    """

    def __enter__(self) -> Self:
        self.connect()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._end(at_once=kind is not None and issubclass(kind, KeyboardInterrupt))

    def connect(self) -> ClientEngine:
        """Connect now rather than at the first use. Raises RegistryUnavailable or AuthRefused; the next use tries
        again."""
        return self.perform(self._core.connect)

    def close(self) -> None:
        """Close the client. Jobs whose results nobody has begun to take run to their end first; all others are
        cancelled. May be called again."""
        self._end(at_once=False)

    def _end(self, at_once: bool) -> None:
        core = self._core
        try:
            if not at_once and core.has_jobs and not core.is_closed:
                self.perform(lambda wake: finish(core, wake))
        finally:
            if core.close():
                core.world.end()

    # -- jobs ---------------------------------------------------------------------------------------------------------

    @overload
    def job(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        returns: None = None,
        errors: Literal["raise", "skip"] = "raise",
        **options: Unpack[JobOptions],
    ) -> Job[bytes]: ...

    @overload
    def job(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        returns: None = None,
        errors: Errors,
        **options: Unpack[JobOptions],
    ) -> Job[bytes | PalmError]: ...

    @overload
    def job(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        returns: type[Value],
        errors: Literal["raise", "skip"] = "raise",
        **options: Unpack[JobOptions],
    ) -> Job[Value]: ...

    @overload
    def job(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        returns: type[Value],
        errors: Errors,
        **options: Unpack[JobOptions],
    ) -> Job[Value | PalmError]: ...

    @overload
    def job(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        returns: object,
        errors: Errors = "raise",
        **options: Unpack[JobOptions],
    ) -> Job[Any]: ...

    def job(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        ordered: bool = False,
        errors: Errors = "raise",
        returns: Any = None,
        deadline: float | None = None,
        at_most_once: bool = False,
        window: int | None = None,
        trace: bytes = b"",
        session: str = "",
    ) -> Job[Any]:
        """Describe a job: `payloads`, any iterable, to be sent along `route`, a list of `"server.function"`.

        Nothing is sent before `submit`; an iterator is then read in another thread.

        `ordered`: results come in the order sent. `errors`: see `Job`. `deadline`: how many seconds each message has
        from its first sending. `window`: how many messages may be under way at one time. `trace`: 16 bytes that
        functions and logs see with each message. `session`: whose keys functions find in `self.session`. `returns`: the
        type of the results, if they are not bytes. Payloads may be values, as with `call`.
        """
        check_source(payloads)  # before the route, so that swapped arguments get a clear error
        runner = self._core.new_runner(
            payloads,
            route,
            ordered=ordered,
            errors=errors,
            deadline=deadline,
            at_most_once=at_most_once,
            window=window,
            trace=trace,
            session=session,
            kind=JobRunner,
            returns=returns,
        )
        job: Job[Any] = Job(runner, self._wait)
        self._core.remember(job)
        return job

    def _wait(self, job: JobRunner, timeout: float | None) -> Ledger:
        return self.perform(lambda wake: ResultWait(self._core, job, None).wait_for_end(wake, timeout))

    @overload
    def submit(self, job: None = None, *, timeout: float | None = None, progress: bool = False) -> Results[bytes]: ...

    @overload
    def submit(self, job: Job[Result], *, timeout: float | None = None, progress: bool = False) -> Results[Result]: ...

    def submit(
        self, job: Job[Any] | None = None, *, timeout: float | None = None, progress: bool = False
    ) -> Results[Any]:
        """Start the job, or the last one that this thread described, and return an iterator over its results.

        Every message runs even if nobody iterates: `client.submit()` alone sends the job and drops its results, and
        `job.wait()` waits for it. `Job` says who gets the results.

        `timeout` (seconds) limits the wait for each result. After `WaitTimeout`, which says what was waited for, you
        may iterate on. Without `timeout`, a wait ends when no stage shows a sign of life for a minute. `progress` shows
        a bar on a terminal.
        """
        self.connect()  # first: where that fails, the job can be submitted again
        job = self._core.to_submit(job)
        runner = runner_of(job)
        wait = ResultWait(self._core, runner, timeout)
        signal = self._core.world.gate()
        bar = Bar(runner) if progress else None
        self._core.start(runner, signal.set)
        return Results(job, wait, signal, self, bar)

    @overload
    def map(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        returns: None = None,
        errors: Literal["raise", "skip"] = "raise",
        **options: Unpack[MapOptions],
    ) -> Results[bytes]: ...

    @overload
    def map(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        returns: None = None,
        errors: Errors,
        **options: Unpack[MapOptions],
    ) -> Results[bytes | PalmError]: ...

    @overload
    def map(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        returns: type[Value],
        errors: Literal["raise", "skip"] = "raise",
        **options: Unpack[MapOptions],
    ) -> Results[Value]: ...

    @overload
    def map(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        returns: type[Value],
        errors: Errors,
        **options: Unpack[MapOptions],
    ) -> Results[Value | PalmError]: ...

    @overload
    def map(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        returns: object,
        errors: Errors = "raise",
        **options: Unpack[MapOptions],
    ) -> Results[Any]: ...

    def map(
        self,
        payloads: Iterable[Any],
        route: RouteText,
        *,
        ordered: bool = False,
        errors: Errors = "raise",
        returns: Any = None,
        timeout: float | None = None,
        progress: bool = False,
    ) -> Results[Any]:
        """`job` and `submit` in one: the results of `payloads` through `route`. The `job` of what it returns has the
        ledger."""
        job = self.job(payloads, route, ordered=ordered, errors=errors, returns=returns)
        return self.submit(job, timeout=timeout, progress=progress)

    @overload
    def call(
        self, route: RouteText, payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> bytes: ...

    @overload
    def call(
        self, route: RouteText, payload: object, *, returns: type[Value], **options: Unpack[CallOptions]
    ) -> Value: ...

    @overload
    def call(self, route: RouteText, payload: object, *, returns: object, **options: Unpack[CallOptions]) -> Any: ...

    def call(
        self,
        route: RouteText,
        payload: Any,
        *,
        returns: Any = None,
        timeout: float | None = None,
        deadline: float | None = None,
        trace: bytes = b"",
    ) -> Any:
        """Send one message and return its result.

        Raises the error if the message has no result; `WaitTimeout` after `timeout` seconds (60), or `DeadlineExpired`
        after `deadline` seconds if that is sooner: no stage begins the message later than that.

        The payload is bytes or a value: a `str`, a number, a dataclass, a protobuf message. It is sent by its own type.
        `returns` is the type of the result if it is not bytes, as in the function's type hint.
        """
        core = self._core
        if not core.is_connected:
            self.perform(lambda wake: core.connect(wake, timeout))
        if core.has_jobs:
            gate = core.world.gate()
            return perform(core.call(gate.set, route, payload, timeout, deadline, trace, returns), gate)
        with core.world.turn() as gate:
            return perform(core.call(gate.set, route, payload, timeout, deadline, trace, returns), gate)

    @overload
    def stream(
        self, route: RouteText, payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> Results[bytes]: ...

    @overload
    def stream(
        self, route: RouteText, payload: object, *, returns: type[Value], **options: Unpack[CallOptions]
    ) -> Results[Value]: ...

    @overload
    def stream(
        self, route: RouteText, payload: object, *, returns: object, **options: Unpack[CallOptions]
    ) -> Results[Any]: ...

    def stream(
        self,
        route: RouteText,
        payload: Any,
        *,
        returns: Any = None,
        timeout: float | None = None,
        deadline: float | None = None,
        trace: bytes = b"",
    ) -> Results[Any]:
        """Send one message, and iterate over its results while the function yields them: tokens of a language model,
        for example.

        `timeout` (seconds) limits the wait for each result, as with `submit`; the other arguments are those of `call`.
        To stop before the end (`break`, `close`) cancels the message. If an instance is lost, another one runs the
        function again, and no result comes twice; a function that then gives other results ends in `MessageFailed`.
        """
        job = self.job([payload], route, returns=returns, deadline=deadline, trace=trace)
        runner_of(job).stream_results()
        return self.submit(job, timeout=timeout)

    # -- the store ----------------------------------------------------------------------------------------------------

    def store(self, server: str, *, timeout: float | None = None) -> Store:
        """The key-value store of that server. `timeout` (seconds) limits each operation."""
        return Store(Operations(self._core, server, "", timeout), self.perform)

    # -- who lives ----------------------------------------------------------------------------------------------------

    def instances(self) -> list[Instance]:
        """All instances of the cluster, as the registry shows them now."""
        return self.perform(self._core.instances)

    def survey(self) -> Cluster:
        """All instances with their present state. Connects to each of them, which takes a second or two."""
        return self.perform(self._core.survey)

    def running_jobs(self) -> list[RunningJob]:
        """The jobs of all clients that have run for five seconds, and what each waits for."""
        return self.perform(self._core.running_jobs)

    def drain(self, server: str, *, instance: str = "", timeout: float = 35.0) -> list[Departure]:
        """Drain all instances of `server`, or the one whose id begins with `instance`. Returns how far each is when all
        have left, or after `timeout` seconds."""
        return self.perform(lambda wake: self._core.drain(wake, server, instance, timeout))

    def operate(self, work: Callable[[ClientEngine], Awaitable[Value]]) -> Value:
        """Run `work` on the client's thread and return its result. For the commands of PALM itself, as in
        `palm.runtime.security.secure_mode`."""
        engine = self.connect()
        return self.perform(lambda wake: self._core.run(wake, lambda: work(engine)))

    def perform(self, steps: Callable[[Wake], Steps[Value]]) -> Value:
        """Run the steps (`palm.client.client_core`), and block the caller's thread while they wait."""
        gate = self._core.world.gate()
        return perform(steps(gate.set), gate)

"""`AsyncClient`: the twin of `palm.client.client.Client` for coroutines. What both decide is `palm.client.client_core`;
here is how it waits: on futures of the running loop, which other threads reach by `call_soon_threadsafe`. It starts no
thread itself.
"""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import Any, AsyncIterable, Callable, Iterable, Literal, Self, TypeVar, Unpack, overload

from palm.client.aresults import AsyncJob, AsyncResults, AsyncSignal, feed_maker, perform, running_loop
from palm.client.client_core import CLOSE_TIMEOUT_S, Steps, Wake
from palm.client.connection import ClientConnection
from palm.client.job_runner import JobRunner
from palm.client.jobs import Result, check_source, runner_of
from palm.client.notebook import Cluster
from palm.client.options import CallOptions, Errors, JobOptions, MapOptions
from palm.client.progress import Bar
from palm.client.result_wait import ResultWait
from palm.client.store import AsyncStore, Operations
from palm.client.unattended import finish
from palm.core.message import Instance
from palm.core.route import RouteText
from palm.errors import PalmError
from palm.observe.ledger import Ledger
from palm.runtime.client.draining import Departure
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.running_jobs import RunningJob

Value = TypeVar("Value")


class AsyncClient(ClientConnection):
    """Streams jobs through the servers of a cluster, for coroutines. Use it in an `async with` block, or call `aclose`.

    Arguments, results, errors and time limits are those of `palm.Client`. Payloads may come from an iterable or an
    async iterable. An async iterable runs as a task of your event loop; a plain one runs in a thread, so it may block.
    A client belongs to one event loop. Several tasks may use it, but the results of one job belong to one task.
    """

    async def __aenter__(self) -> Self:
        await self.connect()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None
    ) -> None:
        await self._end(at_once=kind is not None and issubclass(kind, KeyboardInterrupt | asyncio.CancelledError))

    async def connect(self) -> ClientEngine:
        """Connect now rather than at the first use. Raises RegistryUnavailable or AuthRefused; the next use tries
        again."""
        return await perform(self._core.connect)

    async def aclose(self) -> None:
        """Close the client. Jobs whose results nobody has begun to take run to their end first; all others are
        cancelled. May be called again."""
        await self._end(at_once=False)

    async def _end(self, at_once: bool) -> None:
        core = self._core
        try:
            if not at_once and core.has_jobs and not core.is_closed:
                await perform(lambda wake: finish(core, wake))
        finally:
            if core.close():
                signal = AsyncSignal(running_loop())
                core.world.stop(signal.set)
                await signal.wait(CLOSE_TIMEOUT_S)

    # -- jobs ---------------------------------------------------------------------------------------------------------

    @overload
    def job(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        returns: None = None,
        errors: Literal["raise", "skip"] = "raise",
        **options: Unpack[JobOptions],
    ) -> AsyncJob[bytes]: ...

    @overload
    def job(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        returns: None = None,
        errors: Errors,
        **options: Unpack[JobOptions],
    ) -> AsyncJob[bytes | PalmError]: ...

    @overload
    def job(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        returns: type[Value],
        errors: Literal["raise", "skip"] = "raise",
        **options: Unpack[JobOptions],
    ) -> AsyncJob[Value]: ...

    @overload
    def job(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        returns: type[Value],
        errors: Errors,
        **options: Unpack[JobOptions],
    ) -> AsyncJob[Value | PalmError]: ...

    @overload
    def job(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        returns: object,
        errors: Errors = "raise",
        **options: Unpack[JobOptions],
    ) -> AsyncJob[Any]: ...

    def job(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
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
    ) -> AsyncJob[Any]:
        """Describe a job, as `Client.job` does. Nothing is sent before `submit`."""
        check_source(payloads, is_async=True)  # before the route, so that swapped arguments get a clear error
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
        job: AsyncJob[Any] = AsyncJob(runner, self._wait)
        self._core.remember(job)
        return job

    async def _wait(self, job: JobRunner, timeout: float | None) -> Ledger:
        return await perform(lambda wake: ResultWait(self._core, job, None).wait_for_end(wake, timeout))

    @overload
    def submit(
        self, job: None = None, *, timeout: float | None = None, progress: bool = False
    ) -> AsyncResults[bytes]: ...

    @overload
    def submit(
        self, job: AsyncJob[Result], *, timeout: float | None = None, progress: bool = False
    ) -> AsyncResults[Result]: ...

    def submit(
        self, job: AsyncJob[Any] | None = None, *, timeout: float | None = None, progress: bool = False
    ) -> AsyncResults[Any]:
        """Start the job, or the last one that this task described. `async for` gives its results.

        Returns at once: an error is raised by the first `anext`, or by `await job.wait()`. Every message runs even if
        nobody iterates, as with `Client.submit`.
        """
        described = self._core.to_submit(job)
        runner = runner_of(described)
        wait = ResultWait(self._core, runner, timeout)
        signal = AsyncSignal(running_loop())
        bar = Bar(runner) if progress else None
        self._core.start(runner, signal.set, feed_maker(self._core.world, runner))
        return AsyncResults(described, wait, signal, self, bar)

    @overload
    def map(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        returns: None = None,
        errors: Literal["raise", "skip"] = "raise",
        **options: Unpack[MapOptions],
    ) -> AsyncResults[bytes]: ...

    @overload
    def map(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        returns: None = None,
        errors: Errors,
        **options: Unpack[MapOptions],
    ) -> AsyncResults[bytes | PalmError]: ...

    @overload
    def map(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        returns: type[Value],
        errors: Literal["raise", "skip"] = "raise",
        **options: Unpack[MapOptions],
    ) -> AsyncResults[Value]: ...

    @overload
    def map(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        returns: type[Value],
        errors: Errors,
        **options: Unpack[MapOptions],
    ) -> AsyncResults[Value | PalmError]: ...

    @overload
    def map(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        returns: object,
        errors: Errors = "raise",
        **options: Unpack[MapOptions],
    ) -> AsyncResults[Any]: ...

    def map(
        self,
        payloads: Iterable[Any] | AsyncIterable[Any],
        route: RouteText,
        *,
        ordered: bool = False,
        errors: Errors = "raise",
        returns: Any = None,
        timeout: float | None = None,
        progress: bool = False,
    ) -> AsyncResults[Any]:
        """`job` and `submit` in one: the results of `payloads` through `route`. The `job` of what it returns has the
        ledger."""
        job = self.job(payloads, route, ordered=ordered, errors=errors, returns=returns)
        return self.submit(job, timeout=timeout, progress=progress)

    @overload
    async def call(
        self, route: RouteText, payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> bytes: ...

    @overload
    async def call(
        self, route: RouteText, payload: object, *, returns: type[Value], **options: Unpack[CallOptions]
    ) -> Value: ...

    @overload
    async def call(
        self, route: RouteText, payload: object, *, returns: object, **options: Unpack[CallOptions]
    ) -> Any: ...

    async def call(
        self,
        route: RouteText,
        payload: Any,
        *,
        returns: Any = None,
        timeout: float | None = None,
        deadline: float | None = None,
        trace: bytes = b"",
    ) -> Any:
        """Send one message and return its result, as `Client.call` does."""
        return await perform(lambda wake: self._core.call(wake, route, payload, timeout, deadline, trace, returns))

    @overload
    def stream(
        self, route: RouteText, payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> AsyncResults[bytes]: ...

    @overload
    def stream(
        self, route: RouteText, payload: object, *, returns: type[Value], **options: Unpack[CallOptions]
    ) -> AsyncResults[Value]: ...

    @overload
    def stream(
        self, route: RouteText, payload: object, *, returns: object, **options: Unpack[CallOptions]
    ) -> AsyncResults[Any]: ...

    def stream(
        self,
        route: RouteText,
        payload: Any,
        *,
        returns: Any = None,
        timeout: float | None = None,
        deadline: float | None = None,
        trace: bytes = b"",
    ) -> AsyncResults[Any]:
        """Send one message, and iterate over its results while the function yields them, as `Client.stream` does."""
        job = self.job([payload], route, returns=returns, deadline=deadline, trace=trace)
        runner_of(job).stream_results()
        return self.submit(job, timeout=timeout)

    # -- the store ----------------------------------------------------------------------------------------------------

    def store(self, server: str, *, timeout: float | None = None) -> AsyncStore:
        """The key-value store of that server. `timeout` (seconds) limits each operation."""
        return AsyncStore(Operations(self._core, server, "", timeout), self.perform)

    async def perform(self, steps: Callable[[Wake], Steps[Value]]) -> Value:
        """Await what steps (`palm.client.client_core`) wait for."""
        return await perform(steps)

    # -- who lives ----------------------------------------------------------------------------------------------------

    async def instances(self) -> list[Instance]:
        """All instances of the cluster, as the registry shows them now."""
        return await perform(self._core.instances)

    async def survey(self) -> Cluster:
        """All instances with their present state. Connects to each of them, which takes a second or two."""
        return await perform(self._core.survey)

    async def running_jobs(self) -> list[RunningJob]:
        """The jobs of all clients that have run for five seconds, and what each waits for."""
        return await perform(self._core.running_jobs)

    async def drain(self, server: str, *, instance: str = "", timeout: float = 35.0) -> list[Departure]:
        """Drain all instances of `server`, or the one whose id begins with `instance`. Returns how far each is when all
        have left, or after `timeout` seconds."""
        return await perform(lambda wake: self._core.drain(wake, server, instance, timeout))

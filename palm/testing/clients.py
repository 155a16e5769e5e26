"""The clients that a test gets from a `Simulation`.

Unlike ordinary clients, the simulation's clients record the messages that the test sends. The simulation's clients also
delay returning a result until the injected faults have ended, so that the test's assertions see the full effect of
those faults.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cached_property, partial
from itertools import tee
from typing import Any, Protocol, Self, cast

from palm.client.aclient import AsyncClient
from palm.client.client import Client
from palm.client.connection import ClientConnection
from palm.core.message import JobId
from palm.core.route import RouteText
from palm.core.store_data.protocol import FUNCTION as STORE_FUNCTION
from palm.core.store_data.protocol import WRITES
from palm.errors import ClientKilled, HarnessError, PalmError
from palm.messaging.jobs.async_results import AsyncJob
from palm.messaging.jobs.job import Job, runner_of
from palm.messaging.middleware import ClientCall
from palm.messaging.options import check_seconds
from palm.messaging.remote import route_with_names
from palm.messaging.steps import Steps, Value, Wake
from palm.named_jobs.run import AsyncRun, Run
from palm.ports.host import Signal
from palm.runtime.client.engine import ClientEngine
from palm.search.idle_time import IdleTime
from palm.sim.cluster import Cluster
from palm.sim.kernel import FOREVER, NANOSECONDS
from palm.sim.portal import SimWorld
from palm.sim.timeline.model import SEND, Timeline, show
from palm.sim.user_code import direct_writes, effects
from palm.tasks.operations import PreparedTasks, TaskOperations
from palm.tasks.stored_tasks import StoredTask
from palm.testing.recorder import RecordedJob, Recording
from palm.wire.metadata import decode_metadata
from palm.wire.store import read_request

SETTLE_POLL_S = 0.05

_CALL: ContextVar[RecordedJob | None] = ContextVar("recorded_call", default=None)


class _Simulation(Protocol):
    cluster: Cluster
    timeline: Timeline
    idle_time: IdleTime
    recording: Recording
    is_settled: Callable[[], bool]

    def _settle(self) -> None: ...

    def _let_servers_start(self) -> None: ...


class ClientProcess(SimWorld):
    """The simulated process in which a test's client runs. The test can kill or freeze this process."""

    def __init__(self, sim: _Simulation, name: str, machine: str, *, is_async: bool) -> None:
        super().__init__(sim.cluster, name, machine)
        self._is_async = is_async
        self.sim = sim
        self.kills = 0
        self.may_skip_until_ns = 0
        """While the test waits for a task, the time at which that wait ends."""

    def bind_client(self, client: ClientConnection) -> Self:
        """Arrange for `client` to lose its in-memory state, and for its jobs to fail, whenever its simulated process is
        killed.
        """

        def reset_client() -> None:
            self.kills += 1
            jobs = client._core.jobs
            client._core.reset_after_fork()
            for job in jobs:
                job.error = self.killed_error()

        self.on_kill.insert(0, reset_client)
        client._core.call = partial(_note_store_write, client._core.call)
        if client._core.middleware:
            client._core.middleware += (_record_headers,)
        return self

    def killed_error(self) -> ClientKilled:
        return ClientKilled(f"the process of {self.name} was killed")

    async def unless_killed(self, operation: Callable[[], Awaitable[Value]]) -> Value:
        """Await an operation of an async client, and raise ClientKilled if the client's simulated process is killed
        before the operation finishes.
        """
        self._check_loop()
        kills, task = self.kills, asyncio.current_task()
        assert task is not None, "the simulated event loop runs every coroutine in a task"
        interrupt = partial(task.get_loop().call_soon_threadsafe, task.cancel)
        self.on_kill.append(interrupt)
        try:
            return await operation()
        except asyncio.CancelledError:
            if self.kills == kills or task.uncancel():
                raise
            raise self.killed_error() from None
        finally:
            self.on_kill.remove(interrupt)

    def begin(self, ready: Callable[[ClientEngine | None, PalmError | None], None]) -> None:
        self._check_loop()
        self.sim._let_servers_start()
        super().begin(ready)
        if self.sim.timeline.call_log is not None:
            self.sim.timeline.call_log.clients.add(self.sim.cluster.engines[self.name].node.peer)

    def submit(self, callback: Callable[[], None]) -> None:
        self._check_loop()
        super().submit(callback)

    def _check_loop(self) -> None:
        """Refuse a real event loop, on which an async client would wait forever for the simulation to run."""
        if self._is_async and not self.sim.cluster.world.kernel.running and asyncio._get_running_loop() is not None:
            raise HarnessError(
                "a simulated async client cannot be used on a real event loop, such as pytest-asyncio's or that of "
                "FastAPI's TestClient: pass the coroutine to `sim.complete(...)`, or put @explore on the async test, "
                "and reach a web application with `sim.serve_web(app)` or `httpx.ASGITransport(app)`"
            )

    def create_signal(self) -> Signal:
        return _SettlingSignal(super().create_signal(), self)

    @contextmanager
    def recording_call(self, route: Any, payload: Any, options: dict[str, Any]) -> Iterator[None]:
        outer = _CALL.get()
        _CALL.set(self.sim.recording.record_call(route_with_names(route), payload, options))
        try:
            yield
        finally:
            _CALL.set(outer)  # `reset` would fail when a killed process's coroutine is closed in another context

    def record_source(self, job: Job[Any], route: RouteText, options: dict[str, Any]) -> None:
        runner = runner_of(job)
        if isinstance(runner.source, AsyncIterable):
            runner.source = self._record_payloads_async(runner.source, job, route, options)
        else:
            runner.source = self._record_payloads(runner.source, job, route, options)

    def _record_payloads(
        self, source: Iterable[Any], job: Job[Any], route: RouteText, options: dict[str, Any]
    ) -> Iterator[Any]:
        sent = self._record_start(job, route, options)
        for payload in source:
            sent.add(payload)
            if self.sim.timeline.injector is None or self.sim.timeline.is_full:
                yield payload
                continue
            with effects.effect(SEND, f"sends {show(sent.payloads[-1] if sent.payloads else payload)}", writes=False):
                yield payload

    async def _record_payloads_async(
        self, source: AsyncIterable[Any], job: Job[Any], route: RouteText, options: dict[str, Any]
    ) -> AsyncIterator[Any]:
        sent = self._record_start(job, route, options)
        async for payload in source:
            sent.add(payload)
            yield payload

    def _record_start(self, job: Job[Any], route: RouteText, options: dict[str, Any]) -> RecordedJob:
        runner = runner_of(job)
        engine, number = runner.engine, runner.number
        assert engine is not None and number is not None, "only open jobs are read"
        job_id = JobId(engine.node.peer, engine.node.incarnation, number)
        instrument = self.sim.cluster.instruments[engine.host.name]  # another client may have submitted the job
        options = {**options, "headers": decode_metadata(runner.spec.metadata).headers}  # with those of middleware
        instrument.numbers[number], sent = self.sim.recording.record_job(job, route, options, job_id)
        return sent


def _note_store_write(
    call: Callable[..., Steps[Any]], wake: Wake, route: RouteText, payload: Any, *others: Any
) -> Steps[Any]:
    if isinstance(route, str) and route.endswith(f".{STORE_FUNCTION}"):
        with suppress(PalmError):  # the store rejects a malformed request itself
            if read_request(payload).op in WRITES:
                direct_writes.note()
    return call(wake, route, payload, *others)


def _record_headers(call: ClientCall) -> None:
    """Record the headers that the test's own middleware has given to a call. This is the client's last middleware."""
    if (recorded := _CALL.get()) is not None:
        recorded.options = {**recorded.options, "headers": dict(call.headers)}


class _SettlingSignal:
    def __init__(self, signal: Signal, process: ClientProcess) -> None:
        self._signal = signal
        self._process = process

    def set(self) -> None:
        self._signal.set()

    def wait(self, timeout_s: float | None) -> bool:
        process, kills = self._process, self._process.kills
        if process.may_skip_until_ns and not process.sim.cluster.world.kernel.running:
            process.sim.idle_time.skip(process.may_skip_until_ns)
        is_set = self._signal.wait(timeout_s)
        if process.kills != kills:
            raise process.killed_error()
        if is_set:
            process.sim._settle()
        return is_set


def _restartable(source: Any) -> Iterator[Any]:
    """Yield the input `source` again for each simulated restart of a client program.

    A real program would create its generator again after a restart. If `source` is an iterator, this function therefore
    yields copies of it, each of which starts at the beginning.
    """
    while True:
        if isinstance(source, Iterator) and not hasattr(source, "ack"):
            source, copy = tee(source)
            yield copy
        else:
            yield source


class _LoggedTaskOperations(TaskOperations):
    """Tells the call log which tasks are the test's own."""

    def enqueue(self, prepared: PreparedTasks, wake: Wake) -> Steps[list[str]]:
        direct_writes.note()  # even if the journal ignores the task as a duplicate
        ids = yield from super().enqueue(prepared, wake)
        if call_log := cast(ClientProcess, self._core.world).sim.timeline.call_log:
            call_log.task_ids.update(ids)
        return ids


class _TaskOperations(_LoggedTaskOperations):
    """Lets the simulation skip idle time while the test waits for a task, although that wait polls the journal."""

    def wait(self, id: str, timeout: float | None, wake: Wake) -> Steps[StoredTask]:
        process = cast(ClientProcess, self._core.world)
        timeout_s = min(check_seconds("timeout", timeout or None) or self._core.timeout or 0, FOREVER / NANOSECONDS)
        process.may_skip_until_ns = process.sim.cluster.world.kernel.now + round(timeout_s * NANOSECONDS)
        try:
            return (yield from super().wait(id, timeout, wake))
        finally:
            process.may_skip_until_ns = 0


class RecordedClient(Client):
    process: ClientProcess

    @cached_property
    def _tasks(self) -> TaskOperations:
        return _TaskOperations(self._core, is_async=False)

    def job(self, payloads: Iterable[Any], route: Any, **options: Any) -> Job:
        job = super().job(payloads, route, **options)
        self.process.record_source(job, route_with_names(route), options)
        return job

    def call(self, route: Any, payload: Any, **options: Any) -> Any:
        try:
            with self.process.recording_call(route, payload, options):
                return super().call(route, payload, **options)
        except PalmError:
            self.process.sim._settle()  # the call may still take effect after a timeout
            raise

    def run(self, name: str, source: Any, route: Any, **options: Any) -> Run:
        sources = _restartable(source)
        while True:
            with suppress(ClientKilled):
                return super().run(name, next(sources), route, **options)


class RecordedAsyncClient(AsyncClient):
    process: ClientProcess

    @cached_property
    def _tasks(self) -> TaskOperations:
        return _LoggedTaskOperations(self._core, is_async=True)

    def job(self, payloads: Iterable[Any] | AsyncIterable[Any], route: Any, **options: Any) -> AsyncJob[Any]:
        job = super().job(payloads, route, **options)
        self.process.record_source(job, route_with_names(route), options)
        return job

    async def call(self, route: Any, payload: Any, **options: Any) -> Any:
        with self.process.recording_call(route, payload, options):
            result = await self.process.unless_killed(partial(super().call, route, payload, **options))
        while not self.process.sim.is_settled():
            await asyncio.sleep(SETTLE_POLL_S)
        return result

    async def run(self, name: str, source: Any, route: Any, **options: Any) -> AsyncRun:
        sources = _restartable(source)
        while True:
            with suppress(ClientKilled):
                return await super().run(name, next(sources), route, **options)

    async def _run_steps(self, steps: Callable[[Wake], Steps[Value]]) -> Value:
        return await self.process.unless_killed(partial(super()._run_steps, steps))

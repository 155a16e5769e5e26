"""The httpx transports through which a test sends requests to simulated web processes.

A request lasts until the application's call has returned, including its background tasks, as with Starlette's
`TestClient`. With `realistic=True`, it lasts only until its response is complete. It also waits for the faults that
`explore` has injected to end, so that the test sees their full effect. Each operation is a generator that yields its
waits, so that the blocking and the async transport share it.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from typing import Any, NamedTuple, NoReturn, Self, TypeVar

import httpx

from palm.errors import BadRequest, HarnessError
from palm.sim.history import EntryKind
from palm.sim.kernel import NANOSECONDS
from palm.sim.services.applications import Mount, Request
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.user_files import describe_error
from palm.testing.web.connection import Connection, Exchange
from palm.testing.web.errors import ExplainedByFault, mark_escaped
from palm.testing.web.pool import ProcessPool

__tracebackhide__ = True  # pytest then shows the application's frames right after those of httpx

BASE_URL = "http://testserver"
MAX_WAIT_S = 3600.0
"""The timeout of a request that has none, so that a test cannot hang."""
POLL_INTERVAL_NS = 50_000_000
"""How often an async client checks for the changes that it is not notified of, such as the end of a fault."""

Value = TypeVar("Value")


class RequestInterrupted(ExplainedByFault, httpx.ReadError):
    """The request's process ended, or an injected fault made the request fail. It may have taken effect."""


class NoProcess(ExplainedByFault, httpx.ConnectError):
    """No process of the application was running, so the request was not sent."""


class _Wait(NamedTuple):
    is_over: Callable[[], bool]
    timeout_s: float = MAX_WAIT_S
    is_polled: bool = False


_Steps = Generator[_Wait, None, Value]


def blocking_client(pool: ProcessPool, raises: bool, options: dict[str, Any]) -> httpx.Client:
    return _create(httpx.Client, pool, raises, options)


def async_client(pool: ProcessPool, raises: bool, options: dict[str, Any]) -> httpx.AsyncClient:
    return _create(httpx.AsyncClient, pool, raises, options)


def _create(kind: Callable[..., Value], pool: ProcessPool, raises: bool, options: dict[str, Any]) -> Value:
    client = kind(transport=_Transport(pool, raises), **{"base_url": BASE_URL, "timeout": None, **options})
    vars(client).update(app=pool.spec.make, websocket_connect=_refuse_websocket)  # as in Starlette's `TestClient`
    if not pool.sim.cluster.world.kernel.running:
        _run(pool, _await_start(pool))
    return client


def _refuse_websocket(*args: object, **options: object) -> NoReturn:
    raise BadRequest("sim.serve_web does not support WebSockets: test them with the framework's own client")


class _Transport(httpx.BaseTransport, httpx.AsyncBaseTransport):
    def __init__(self, pool: ProcessPool, raises: bool) -> None:
        self._pool = pool
        self._raises = raises

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        request.read()
        return _run(self._pool, _Call(self._pool, request, self._raises).send())

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        await request.aread()
        return await _arun(self._pool, _Call(self._pool, request, self._raises).send())

    async def __aenter__(self) -> Self:
        if self._pool.sim.cluster.world.kernel.running:  # otherwise `_create` has waited
            await _arun(self._pool, _await_start(self._pool))
        return self


class _Call(httpx.SyncByteStream, httpx.AsyncByteStream):
    """The client's side of one request, and the body of its response."""

    def __init__(self, pool: ProcessPool, request: httpx.Request, raises: bool) -> None:
        if request.url.scheme in ("ws", "wss") or request.headers.get("upgrade", "").lower() == "websocket":
            _refuse_websocket()
        self._pool = pool
        self._sim = pool.sim
        self._request = request
        self._raises = raises
        self._timeout_s = request.extensions.get("timeout", {}).get("read") or MAX_WAIT_S
        pool.requests += 1
        self._exchange = Exchange(pool.requests, *_convert(request), pool.notify)
        self._connection: Connection | None = None
        self._read_ahead: list[bytes] = []
        self._has_ended = False

    def send(self) -> _Steps[httpx.Response]:
        exchange = self._exchange
        yield from self._connect()
        try:
            yield from self._wait_for(lambda: bool(exchange.status) or exchange.is_over)
            # Only the end of the call shows whether a fault explains a failure.
            if not 0 < exchange.status < httpx.codes.INTERNAL_SERVER_ERROR:
                while chunk := (yield from self._receive()):
                    self._read_ahead.append(chunk)
        except BaseException:  # also when the test cancels its request
            self._disconnect()
            raise
        return httpx.Response(self._status, headers=exchange.headers, stream=self)

    @property
    def _status(self) -> int:
        return self._exchange.status or int(httpx.codes.INTERNAL_SERVER_ERROR)

    def __iter__(self) -> Iterator[bytes]:
        yield from self._read_ahead
        while chunk := _run(self._pool, self._receive()):
            yield chunk

    async def __aiter__(self) -> AsyncIterator[bytes]:
        for chunk in self._read_ahead:
            yield chunk
        while chunk := await _arun(self._pool, self._receive()):
            yield chunk

    def close(self) -> None:
        self._disconnect()

    async def aclose(self) -> None:
        self._disconnect()

    def _connect(self) -> _Steps[None]:
        pool = self._pool
        if self._exchange.number == 1 or not pool.live_processes():
            yield from _await_start(pool)
        if not pool.live_processes():
            self._fail(NoProcess(f"{self._exchange.name} was not sent, because no process of {pool.name} is running"))
        process = pool.take_turn(self._exchange)
        self._connection = pool.connect(self._exchange, process.host, raises=self._raises)
        self._record(EntryKind.SENT)
        process.accept(self._connection)

    def _receive(self) -> _Steps[bytes]:
        """Return the next chunk of the body, or b"" at its end."""
        assert self._connection is not None, "the request has been sent"
        exchange = self._exchange
        yield from self._wait_for(lambda: bool(exchange.chunks) or exchange.is_answered or exchange.is_over)
        if exchange.chunks:
            return self._connection.read_chunk()
        if not self._has_ended:
            self._has_ended = True
            self._record_outcome()
            failure = self._take_failure()
            # A delay in the rest of a handler is meant to let the test's next requests overtake it.
            yield _Wait(self._sim.is_settled_except_late_delays, is_polled=True)
            if failure is not None:
                self._fail(failure)
        return b""

    def _fail(self, error: BaseException) -> NoReturn:
        if isinstance(error, ExplainedByFault):
            error.raised_at = self._sim.now
        raise error

    def _wait_for(self, condition: Callable[[], bool]) -> _Steps[None]:
        yield _Wait(condition, self._timeout_s)
        if not condition():
            self._disconnect()
            yield _Wait(self._sim.is_settled, is_polled=True)
            text = f"{self._exchange.name} got no response within {self._timeout_s:g} simulated seconds"
            raise httpx.ReadTimeout(text) from TimeoutError()

    def _take_failure(self) -> BaseException | None:
        """Return the error to raise for a request that has ended, if any."""
        exchange, execution = self._exchange, self._exchange.execution
        # The traceback keeps the handler's connections open, and with them its locks.
        error, exchange.error = exchange.error, None
        if exchange.lost_with:
            return RequestInterrupted(f"{exchange.lost_with} was killed before it finished {exchange.name}")
        has_failed = error is not None or exchange.status >= httpx.codes.INTERNAL_SERVER_ERROR
        if has_failed and execution is not None and self._sim.excuses_request(execution):
            result = execution.result or exchange.status
            return RequestInterrupted(f"an injected fault made {exchange.name} fail with {result}")
        if error is not None and exchange.is_cut_off:
            text = f"the server closed the connection before the end of its response to {exchange.name}"
            broken = httpx.RemoteProtocolError(f"{text}: {describe_error(error)}")
            broken.__cause__ = error
            return mark_escaped(broken)
        if error is not None and self._raises:
            return mark_escaped(error)
        return None

    def _disconnect(self) -> None:
        if self._connection is not None and not self._has_ended:
            self._has_ended = True
            if self._exchange.status:
                self._record_status()
            self._record(EntryKind.FAILED, "the client disconnected")
            self._connection.disconnect()

    def _record_outcome(self) -> None:
        exchange = self._exchange
        if not exchange.lost_with:
            self._record_status()
        if exchange.error is not None:
            self._record(EntryKind.FAILED, describe_error(exchange.error))
        elif exchange.lost_with:
            self._record(EntryKind.FAILED, f"{exchange.lost_with} was killed")
        else:
            self._record(EntryKind.DELIVERED)

    def _record_status(self) -> None:
        assert self._exchange.execution is not None, "the application has been called"
        self._pool.responses.append((self._status, self._exchange.execution))

    def _record(self, kind: EntryKind, detail: str = "") -> None:
        self._sim.cluster.recorder.add(kind, sequence=self._exchange.number, detail=detail)


def _convert(request: httpx.Request) -> tuple[Mount, Request]:
    url = request.url
    mount = Mount(url.scheme, url.host, url.port or (443 if url.scheme == "https" else 80))
    path = url.raw_path.partition(b"?")[0].decode("ascii")
    headers = [(name.lower(), value) for name, value in request.headers.raw]
    return mount, Request(request.method, path, url.query, headers, request.content)


def _await_start(pool: ProcessPool) -> _Steps[None]:
    """Wait for the processes that are starting. If none is left, wait for `explore` to restart one."""
    yield _Wait(lambda: not pool.is_starting)
    if not pool.live_processes():
        yield _Wait(lambda: bool(pool.live_processes()) or pool.sim.is_settled(), is_polled=True)
        yield _Wait(lambda: not pool.is_starting)
    if (failure := pool.take_start_failure()) is not None:
        raise failure


def _run(pool: ProcessPool, steps: _Steps[Value]) -> Value:
    try:
        while True:
            _block(pool, next(steps))
    except StopIteration as stop:
        value: Value = stop.value
        return value


def _block(pool: ProcessPool, wait: _Wait) -> None:
    """Run the simulation until a wait is over or, in a simulated thread, suspend that thread."""
    kernel, process = pool.sim.cluster.world.kernel, current_process()
    until_ns = kernel.now + round(wait.timeout_s * NANOSECONDS)
    if threading.get_ident() != pool.thread and process is None:
        raise HarnessError(
            "a client of sim.serve_web works only in the test's own thread: to send requests at the same time, make "
            "the test async, and use `asyncio.gather` with `async_client()`"
        )
    if not kernel.running:
        pool.sim.idle_time.run(until_ns, wait.is_over)
        return
    if process is None or not process.stacks.can_park:
        raise HarnessError("a callback of sim.at or sim.when cannot wait for a response: send the request in the test")
    while not wait.is_over() and kernel.now < until_ns:
        process.wait_in(pool.waiting, _pause_ns(wait, until_ns - kernel.now))


async def _arun(pool: ProcessPool, steps: _Steps[Value]) -> Value:
    kernel = pool.sim.cluster.world.kernel
    if not kernel.running:
        raise HarnessError(
            "an async client of sim.serve_web cannot be used on a real event loop, such as pytest-asyncio's: put "
            "@explore on the async test, or pass the coroutine to `sim.complete(...)`"
        )
    try:
        while True:
            wait = next(steps)
            until_ns = kernel.now + round(wait.timeout_s * NANOSECONDS)
            while not wait.is_over() and kernel.now < until_ns:
                await _await_change(pool, _pause_ns(wait, until_ns - kernel.now))
    except StopIteration as stop:
        value: Value = stop.value
        return value
    finally:
        steps.close()


async def _await_change(pool: ProcessPool, limit_ns: int) -> None:
    changed = asyncio.Event()
    pool.waiting.append(changed.set)
    timer = asyncio.get_running_loop().call_later(limit_ns / NANOSECONDS, changed.set)
    try:
        await changed.wait()
    finally:
        timer.cancel()


def _pause_ns(wait: _Wait, left_ns: int) -> int:
    return min(left_ns, POLL_INTERVAL_NS) if wait.is_polled else left_ns

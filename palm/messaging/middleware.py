"""Runs a client's middleware around its calls, streams and jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any, Protocol

from palm.core.event import JobSpec
from palm.core.pickling import pickled_by_public_name
from palm.core.route import Route, RouteText, parse_route
from palm.errors import BadRequest
from palm.messaging.steps import Value
from palm.runtime.user_code.middleware import TRACING
from palm.runtime.user_code.scope import Scope, complete, is_async, raise_if
from palm.wire.metadata import decode_metadata, encode_metadata

Headers = Mapping[str, str] | None

_TASKS: set[asyncio.Task[Any]] = set()
"""Strong references to the asyncio tasks that run the async middleware of jobs. The event loop holds only weak
references to tasks, so they could otherwise be garbage-collected.
"""


@pickled_by_public_name
@dataclass(slots=True)
class ClientCall:
    """A call, stream or job that a client is about to send, as its middleware sees it.

    Attributes:
        route: The stages of the route, each as `"server.function"`.
        headers: The headers to send. Middleware can change the headers before it yields.

    If middleware raises before its `yield`, nothing is sent. For a job or a stream it runs once, until the result
    iterator ends or is closed, and the iterator raises its exceptions. An `AsyncClient` also accepts `async def`
    middleware, except for named jobs, which run in a thread.
    """

    route: tuple[str, ...]
    headers: dict[str, str]


ClientMiddleware = Callable[[ClientCall], object]


def check_middleware(middleware: Iterable[ClientMiddleware]) -> tuple[ClientMiddleware, ...]:
    """Return the `middleware` argument of a client as a tuple. Raises BadRequest unless it is a list of functions."""
    if isinstance(middleware, Iterable) and all(map(callable, functions := tuple(middleware))):
        return functions
    raise BadRequest(f"middleware is {middleware!r:.80}; it must be a list of functions")


def call_within(
    middleware: Sequence[ClientMiddleware], route: RouteText, headers: Headers, send: Callable[[Headers], Value]
) -> Value:
    """Run the client's middleware around a blocking call. `send` makes the call with the final headers."""

    async def send_now(final_headers: Headers) -> Value:
        return send(final_headers)

    _reject_async(middleware)
    return complete(acall_within, middleware, route, headers, send_now)


async def acall_within(
    middleware: Sequence[ClientMiddleware],
    route: RouteText,
    headers: Headers,
    send: Callable[[Headers], Awaitable[Value]],
) -> Value:
    """The asyncio version of `call_within`."""
    scope, call = Scope(), _describe_call(parse_route(route), headers)
    raise_if(await scope.enter(_with_tracing(middleware), call))
    try:
        result = await send(call.headers)
    except BaseException as error:  # raised again, unless a middleware replaces it
        raise_if(await scope.leave(error))
    raise_if(await scope.leave(None))
    return result


class _Job(Protocol):
    route: Route
    spec: JobSpec


class JobScope:
    """Runs the middleware for a job or stream, from `submit` until the result iterator ends, raises or is dropped.

    The middleware runs in a copy of the `contextvars` context, so that its variables do not leak into the caller's code
    while the job runs. `loop` is the event loop of an `AsyncClient`, or None for a `Client`.
    """

    def __init__(
        self, middleware: Sequence[ClientMiddleware], job: _Job, loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        if loop is None:
            _reject_async(middleware)
        self._loop = loop if any(map(is_async, middleware)) else None
        self._middleware = _with_tracing(middleware)
        self._job = job
        self._scope = Scope(copy_context())
        self._entering: asyncio.Task[None] | None = None

    def enter(self, on_entered: Callable[[BaseException | None], None]) -> None:
        """Start the middleware, which may set the job's headers, and then call `on_entered`. The argument of
        `on_entered` is the exception that the middleware raised, or None on success.

        Async middleware runs in a separate task. Synchronous middleware runs before this method returns.
        """

        async def run() -> None:
            on_entered(await self._enter())

        if self._loop is None:
            complete(run)
        else:
            self._entering = _spawn(self._loop, run())

    async def _enter(self) -> BaseException | None:
        metadata = decode_metadata(self._job.spec.metadata)
        call = _describe_call(self._job.route, metadata.headers)
        error = await self._scope.enter(self._middleware, call)
        try:
            self._job.spec.metadata = encode_metadata(
                call.headers, id=metadata.id, id_offset=metadata.id_offset, origin=metadata.origin
            )
        except BadRequest as invalid:
            return await self._scope.leave(invalid) if error is None else error
        return error

    async def leave(self, error: BaseException | None) -> BaseException | None:
        """Run the part of the middleware that follows its `yield`. Returns any new exception that the middleware
        raised. If the middleware only re-raised the argument `error`, returns None.
        """
        if self._entering is not None:
            await asyncio.shield(self._entering)
        raised = await self._scope.leave(None if isinstance(error, StopIteration | StopAsyncIteration) else error)
        return None if raised is error else raised

    def drop(self) -> None:
        """Finish the job's middleware after the result iterator has been garbage-collected. The garbage collector may
        call this method on any thread.
        """

        async def run() -> None:
            raise_if(await self.leave(None))

        if self._loop is None:
            complete(run)
        elif not self._loop.is_closed():
            self._loop.call_soon_threadsafe(lambda loop: _spawn(loop, run()), self._loop)


def _with_tracing(middleware: Sequence[ClientMiddleware]) -> Sequence[ClientMiddleware]:
    return (TRACING[0].around_call, *middleware) if TRACING else middleware


def _describe_call(route: Route, headers: Headers) -> ClientCall:
    if headers is not None and not isinstance(headers, Mapping):
        encode_metadata(headers)  # raises the usual error
    return ClientCall(tuple(map(str, route)), dict(headers or {}))


def _reject_async(middleware: Sequence[ClientMiddleware]) -> None:
    for function in filter(is_async, middleware):
        raise BadRequest(
            f"middleware {getattr(function, '__name__', function)!r} is async, but this is blocking code: "
            "write it with a plain `def`, which works for both kinds of client"
        )


def _spawn(loop: asyncio.AbstractEventLoop, coroutine: Any) -> asyncio.Task[None]:
    task = loop.create_task(coroutine, name="palm-middleware")
    _TASKS.add(task)
    task.add_done_callback(_TASKS.discard)
    return task

"""The methods of `AsyncClient` that send one message: `call`, `stream` and `remote`."""

from __future__ import annotations

from functools import partial
from typing import (
    Any,
    AsyncIterator,
    Callable,
    Concatenate,
    Coroutine,
    Iterator,
    Mapping,
    ParamSpec,
    TypeVar,
    Unpack,
    overload,
)

from palm.client.async_job_methods import AsyncJobMethods
from palm.client.calls.async_calls import AsyncCalls
from palm.client.jobs.async_results import AsyncResults, running_loop
from palm.client.jobs.job import runner_of
from palm.client.middleware import acall_within
from palm.client.options import CallOptions
from palm.client.remote import AnyRoute, LazyRoute, PlainRoute, remote_function, resolve
from palm.core.route import RouteText
from palm.runtime.user_code.middleware import TRACING

Value = TypeVar("Value")
Arguments = ParamSpec("Arguments")


class AsyncCallMethods(AsyncJobMethods):
    """The part of `AsyncClient` that makes single calls. A call that streams its results is implemented as a job with
    one message.
    """

    _calls: AsyncCalls | None = None

    @overload
    async def call(
        self, route: RouteText, payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> bytes: ...

    @overload
    async def call(
        self, route: LazyRoute[Value], payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> Value: ...

    @overload
    async def call(
        self, route: PlainRoute[Value], payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> Value: ...

    @overload
    async def call(
        self, route: AnyRoute, payload: object, *, returns: type[Value], **options: Unpack[CallOptions]
    ) -> Value: ...

    @overload
    async def call(
        self, route: AnyRoute, payload: object, *, returns: object = None, **options: Unpack[CallOptions]
    ) -> Any: ...

    async def call(
        self,
        route: AnyRoute,
        payload: Any,
        *,
        returns: Any = None,
        timeout: float | None = None,
        deadline: float | None = None,
        trace: bytes = b"",
        priority: int = 0,
        headers: Mapping[str, str] | None = None,
    ) -> Any:
        """Send one message and return its result. See `Client.call`."""
        if type(route) is not str:
            route, returns = resolve(route, returns)
        core, loop, calls = self._core, running_loop(), self._calls
        if calls is None or calls.loop is not loop:
            calls = self._calls = AsyncCalls(core, loop)
        if core.middleware or TRACING:
            send = partial(calls.call, route, payload, timeout, deadline, trace, returns, priority)
            return await acall_within(core.middleware, route, headers, send)
        return await calls.call(route, payload, timeout, deadline, trace, returns, priority, headers)

    @overload
    def stream(
        self, route: RouteText, payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> AsyncResults[bytes]: ...

    @overload
    def stream(
        self, route: LazyRoute[Value], payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> AsyncResults[Value]: ...

    @overload
    def stream(
        self, route: PlainRoute[Value], payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> AsyncResults[Value]: ...

    @overload
    def stream(
        self, route: AnyRoute, payload: object, *, returns: type[Value], **options: Unpack[CallOptions]
    ) -> AsyncResults[Value]: ...

    @overload
    def stream(
        self, route: AnyRoute, payload: object, *, returns: object = None, **options: Unpack[CallOptions]
    ) -> AsyncResults[Any]: ...

    def stream(
        self,
        route: AnyRoute,
        payload: Any,
        *,
        returns: Any = None,
        timeout: float | None = None,
        deadline: float | None = None,
        trace: bytes = b"",
        priority: int = 0,
        headers: Mapping[str, str] | None = None,
    ) -> AsyncResults[Any]:
        """Send one message and return an async iterator over its results as they are yielded. See `Client.stream`."""
        job = self.job(
            [payload], route, returns=returns, deadline=deadline, trace=trace, priority=priority, headers=headers
        )
        runner_of(job).stream_results()
        return self.submit(job, timeout=timeout)

    @overload
    def remote(
        self,
        method: Callable[Concatenate[Any, Arguments], Coroutine[Any, Any, Value]],
        *,
        server: str | None = None,
        **options: Unpack[CallOptions],
    ) -> Callable[Arguments, Coroutine[Any, Any, Value]]: ...

    @overload
    def remote(  # type: ignore[overload-overlap]  # a generator matches here first
        self,
        method: Callable[Concatenate[Any, Arguments], Iterator[Value] | AsyncIterator[Value]],
        *,
        server: str | None = None,
        **options: Unpack[CallOptions],
    ) -> Callable[Arguments, AsyncIterator[Value]]: ...

    @overload
    def remote(
        self,
        method: Callable[Concatenate[Any, Arguments], Value],
        *,
        server: str | None = None,
        **options: Unpack[CallOptions],
    ) -> Callable[Arguments, Coroutine[Any, Any, Value]]: ...

    def remote(
        self, method: Callable[..., Any], *, server: str | None = None, **options: Unpack[CallOptions]
    ) -> Callable[..., Any]:
        """Get an async function that calls a server's method. See `Client.remote`.

        For a generator method, the function returns an async iterator.
        """
        return remote_function(method, server, self.call, self.stream, options)

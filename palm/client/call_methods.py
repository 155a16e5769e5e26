"""The methods of `Client` that send one message: `call`, `stream` and `remote`."""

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

from palm.client.calls.call_job import MAX_UNBATCHED
from palm.client.calls.caller import Call
from palm.client.job_methods import JobMethods
from palm.client.jobs.job import runner_of
from palm.client.jobs.results import Results, run_steps
from palm.client.middleware import Headers, call_within
from palm.client.options import CallOptions
from palm.client.remote import AnyRoute, LazyRoute, PlainRoute, remote_function, resolve
from palm.core.route import RouteText
from palm.runtime.user_code.middleware import TRACING

Value = TypeVar("Value")
Arguments = ParamSpec("Arguments")


class CallMethods(JobMethods):
    """The part of `Client` that makes single calls. A call that streams its results is implemented as a job with one
    message.
    """

    @overload
    def call(
        self, route: RouteText, payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> bytes: ...

    @overload
    def call(
        self, route: LazyRoute[Value], payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> Value: ...

    @overload
    def call(
        self, route: PlainRoute[Value], payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> Value: ...

    @overload
    def call(
        self, route: AnyRoute, payload: object, *, returns: type[Value], **options: Unpack[CallOptions]
    ) -> Value: ...

    @overload
    def call(
        self, route: AnyRoute, payload: object, *, returns: object = None, **options: Unpack[CallOptions]
    ) -> Any: ...

    def call(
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
        """Send one message and return its result.

        Args:
            route: `"server.function"` or a method such as `Text.upper`, or a list of these for a pipeline.
            payload: Bytes, or a value such as a string, number, list, dataclass or protobuf message. A value is
                encoded according to its type.
            returns: The type to decode the result as. The default is bytes, or the return type of the last stage if
                that stage is given as a method.
            timeout: Seconds to wait for the result. Defaults to the client's `timeout`, or to 60 if the client has
                none.
            deadline: Seconds after which the message expires. Servers do not start processing an expired message.
            trace: A 16-byte trace id that functions and their logs see with the message.
            priority: From -100 to 100. Servers run messages with a higher priority first, without starving the rest.
            headers: Strings that every stage sees as `self.message.headers`: at most 64, and 8 KiB in total.

        Returns:
            The function's result. If the function returned None, `call` returns None, provided that the function's
            return type hint or `returns` allows None.

        Raises:
            HandlerFailed: The function raised an exception.
            MessageFailed: The message failed in another way, or the function did not give exactly one result.
            DeadlineExpired: The deadline passed.
            WaitTimeout: The timeout passed. The function may still have run.
            Overloaded: The server is too busy to answer in time. An `Overloaded` exception is also an instance of
                either `DeadlineExpired` or `WaitTimeout`.
            NoSuchServer: No instance of a server on the route appeared in time.
            NoSuchFunction: The server does not have the function.
            PayloadTooLarge: The payload exceeds `max_payload_bytes`.
            RegistryUnavailable: The client could not connect.

        Example:
            total = client.call("shop.total", [1.5, 2.0], returns=float)
        """
        if type(route) is not str:
            route, returns = resolve(route, returns)
        if self._core.middleware or TRACING:
            send = partial(self._call, route, payload, returns, timeout, deadline, trace, priority)
            return call_within(self._core.middleware, route, headers, send)
        return self._call(route, payload, returns, timeout, deadline, trace, priority, headers)

    def _call(
        self,
        route: RouteText,
        payload: Any,
        returns: Any,
        timeout: float | None,
        deadline: float | None,
        trace: bytes,
        priority: int,
        headers: Headers,
    ) -> Any:
        core = self._core
        engine, caller = core.engine, core.caller
        if engine is None or core.is_closed or caller.is_intercepted:
            arguments = route, payload, timeout, deadline, trace, returns, priority, headers, MAX_UNBATCHED
            return self.run_steps(lambda wake: core.call(wake, *arguments))
        call = Call(caller, route, payload, timeout, deadline, trace, returns, priority, headers)
        try:
            with core.world.blocking_call() as signal:
                call.send(engine, signal.set, MAX_UNBATCHED)
                if not call.is_answered:
                    signal.wait(call.limits.first_wait_s)
                answer = call.answer
                if type(answer) is not bytes:
                    return run_steps(call.finish(), signal)
        except BaseException:  # includes cancellation and Ctrl-C
            call.cancel()
            raise
        return answer if returns is None else call.result(answer)

    @overload
    def stream(
        self, route: RouteText, payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> Results[bytes]: ...

    @overload
    def stream(
        self, route: LazyRoute[Value], payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> Results[Value]: ...

    @overload
    def stream(
        self, route: PlainRoute[Value], payload: object, *, returns: None = None, **options: Unpack[CallOptions]
    ) -> Results[Value]: ...

    @overload
    def stream(
        self, route: AnyRoute, payload: object, *, returns: type[Value], **options: Unpack[CallOptions]
    ) -> Results[Value]: ...

    @overload
    def stream(
        self, route: AnyRoute, payload: object, *, returns: object = None, **options: Unpack[CallOptions]
    ) -> Results[Any]: ...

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
    ) -> Results[Any]:
        """Send one message and iterate over its results while the function is still yielding them.

        Use this for output that should be shown as it is produced, such as the tokens of a language model. Stopping
        early, with `break` or `close()`, cancels the message.

        If the server instance dies, another instance runs the function again, and the iterator skips the results that
        you have already received. If the second run yields different results from the first, the iterator raises
        `MessageFailed`.

        Args:
            route: `"server.function"` or a method such as `Text.upper`, or a list of these for a pipeline.
            payload: Bytes or a value, as for `call`.
            returns: The type to decode results as. The default is bytes, or the return type of the last stage if that
                stage is given as a method.
            timeout: Seconds to wait for each result, as for `submit`.
            deadline: Seconds after which the message expires.
            trace: A 16-byte trace id that functions and their logs see with the message.
            priority: From -100 to 100. Servers run messages with a higher priority first, without starving the rest.
            headers: Strings that every stage sees as `self.message.headers`: at most 64, and 8 KiB in total.

        Returns:
            An iterator of results, like that of `submit`.

        Raises:
            RegistryUnavailable: The client could not connect.
            palm.errors.BadRequest: The route or an option is invalid.

        Example:
            for token in client.stream("chat.answer", "Why?", returns=str):
                print(token, end="", flush=True)
        """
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
    ) -> Callable[Arguments, Value]: ...

    @overload
    def remote(
        self,
        method: Callable[Concatenate[Any, Arguments], Iterator[Value] | AsyncIterator[Value]],
        *,
        server: str | None = None,
        **options: Unpack[CallOptions],
    ) -> Callable[Arguments, Iterator[Value]]: ...

    @overload
    def remote(
        self,
        method: Callable[Concatenate[Any, Arguments], Value],
        *,
        server: str | None = None,
        **options: Unpack[CallOptions],
    ) -> Callable[Arguments, Value]: ...

    def remote(
        self, method: Callable[..., Any], *, server: str | None = None, **options: Unpack[CallOptions]
    ) -> Callable[..., Any]:
        """Get a function that calls a server's method, with the same parameters and result type.

        `remote` works for methods with and without `@palm.rpc`. If the method is a generator, the returned function
        returns an iterator, as `stream` does.

        Args:
            method: The method, such as `Calc.add`.
            server: The server's name. Defaults to the name of the class that defines the method, in snake case.
            options: `timeout`, `deadline`, `trace` and `priority`, as for `call`.

        Returns:
            A function that raises the same errors as `call`. It also raises `TypeError` if its arguments do not fit the
            method.

        Raises:
            palm.errors.BadRequest: `method` is not a public method, or its type hints cannot be used.

        Example:
            add = client.remote(Calc.add, timeout=5)
            assert add(2, b=3) == 5
        """
        return remote_function(method, server, self.call, self.stream, options)

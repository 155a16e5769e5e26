"""The `@palm.middleware` decorator, and the wrappers that run a server's middleware around its functions.

Functions are wrapped once at startup, and are left unwrapped if the server has no middleware.
"""

from __future__ import annotations

import dis
import gc
import inspect
from collections.abc import AsyncIterator, Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, aclosing, closing, nullcontext
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import wraps
from itertools import pairwise
from types import FunctionType, MappingProxyType
from typing import Any, Protocol, TypeVar, cast

from msgspec.structs import replace

from palm.core.message import Split, Status
from palm.errors import ApplicationError, BadRequest, Forbidden
from palm.runtime.user_code.declarations.decorated import runs_a_loop
from palm.runtime.user_code.declarations.introspection import functions_behind, lazy_signature, marked_methods
from palm.runtime.user_code.declarations.options import is_async_def, options_of
from palm.runtime.user_code.envelope import CURRENT, Envelope, Work
from palm.runtime.user_code.results.routing import RefusedResult, ResultCollector, ResultRouter
from palm.runtime.user_code.scope import Middleware, Scope, complete, is_async, raise_if

_ATTRIBUTE = "_palm_middleware"

_LAZY = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
"""The flags of a function whose body does not run when the function is called."""

F = TypeVar("F", bound=Callable[..., Any])
Function = Callable[[Any], Any]


def middleware(method: F, /) -> F:
    """Mark a method as middleware, which runs around every function of its server for each message.

    The middleware method receives a `ServerCall`, and the server function runs at its `yield`, or afterwards if there
    is none. If the function raises, exceeds its timeout or returns a result that cannot be sent, the `yield` raises an
    exception. To reject a message, raise `palm.Forbidden`. Middleware methods run in order of definition, base classes
    first. A middleware method may be `async def` only if all functions of the server are async too.

    Args:
        method: The method to use as middleware. Clients cannot call this method.

    Returns:
        The method itself.

    Raises:
        palm.errors.BadRequest: `method` is not a function.

    Example:
        @palm.middleware
        def transaction(self, call: palm.ServerCall):
            with self.connection:
                yield

    To give each concurrent message its own resource, such as a database session, set a context variable before the
    `yield`.

    See docs/middleware.md#rules for generators, batches, retries and exceptions.
    """
    if not inspect.isfunction(method):
        raise BadRequest(f"@palm.middleware needs a method, as in `def check(self, call)`, but got {method!r:.80}")
    setattr(method, _ATTRIBUTE, True)
    return method


@dataclass(frozen=True, slots=True)
class ServerCall:
    """The call of a server function for one message, as its middleware sees it.

    Attributes:
        server: The server's name.
        function: The function's name. For a scattered message it can also be `"scatter"` or `"gather"`.
        message: The message, as in `self.message`.
    """

    server: str
    function: str
    message: Envelope

    @property
    def headers(self) -> Mapping[str, str]:
        """The message's headers, which are read-only."""
        return MappingProxyType(self.message.headers)


class Tracing(Protocol):
    """Tracing middleware that applies to every server and client in the process. Tracing wraps the user's own
    middleware, so it starts first and finishes last.
    """

    def around_function(self, call: ServerCall) -> object: ...

    def around_batch(self, contexts: Sequence[Context]) -> AbstractContextManager[object]:
        """Return a context manager to wrap one call of a function that takes batches. `contexts` has one
        `contextvars.Context` per message, in which `around_function` has already been called.
        """

    def around_call(self, call: Any) -> object: ...


TRACING: list[Tracing] = []
"""The tracing middleware that `palm.otel.instrument` has installed. The list is empty if tracing is off, and otherwise
has one item.
"""


def middleware_names(server: object) -> list[str]:
    """Return the names of the server's middleware methods. A method that overrides a middleware method counts as
    middleware too.
    """
    return list(marked_methods(server, _ATTRIBUTE))


def with_middleware(server: object, name: str, function: Function) -> Function:
    """Wrap a function in its server's middleware, if there is any. Raises BadRequest if a middleware has the wrong
    signature, or is async while the function is not.
    """
    methods = {middleware_name: getattr(server, middleware_name) for middleware_name in middleware_names(server)}
    if not methods and not TRACING:
        return function
    awaits = is_async_def(function)
    for middleware_name, method in methods.items():
        subject = f"middleware {middleware_name!r} of class {type(server).__name__}"
        try:
            lazy_signature(method).bind(None)
        except TypeError as error:
            raise BadRequest(
                f"{subject} must take one argument ({error}): def {middleware_name}(self, call)"
            ) from error
        _check_decorators(functions_behind(type(server), middleware_name), middleware_name, subject)
        if is_async(method) and not awaits:
            raise BadRequest(
                f"{subject} is async, so it cannot run around the plain function {name!r}: make the function "
                "`async def`, or the middleware a plain `def`, which works for both kinds"
            )
    chain = _Chain(name, function, TRACING[0] if TRACING else None, list(methods.values()))
    if options_of(function).batch is not None:
        return wraps(function)(chain.for_batch(awaits))
    if inspect.isasyncgenfunction(function):
        return wraps(function)(chain.for_async_generator())
    return wraps(function)(chain.for_coroutine() if awaits else chain.for_plain())


def _check_decorators(functions: Sequence[FunctionType], name: str, subject: str) -> None:
    """Raise BadRequest if a decorator never returns a value, and so would discard the generator or coroutine of the
    middleware `name` without running it. `functions` are the decorators' wrappers and the method, outermost first.
    """
    lazy = [function for function in functions if function.__code__.co_flags & _LAZY and function.__name__ == name]
    for wrapper in reversed(functions):
        code, held = wrapper.__code__, gc.get_referents(*wrapper.__closure__ or ())
        if code.co_flags & _LAZY or runs_a_loop(wrapper) or set(map(id, held)).isdisjoint(map(id, lazy)):
            continue
        if not any(
            step.opname == "RETURN_VALUE" and (before.opname != "LOAD_CONST" or before.argval is not None)
            for before, step in pairwise(dis.get_instructions(code))
        ):
            raise BadRequest(f"{subject} would never run: its decorator {code.co_qualname} must return its result")
        lazy.append(wrapper)


class TimedOut(TimeoutError):
    """Raised in middleware when the function has returned after its timeout."""


class FailedBatch(list[Any]):
    """The items of a batch whose function has raised inside middleware, which has then seen each message's error.

    `positions` are those of the messages that the function was called with. Middleware has rejected the others.
    """

    def __init__(self, items: list[Any], positions: Collection[int]) -> None:
        super().__init__(items)
        self.positions = positions


class _Invocation(Protocol):
    """The part of `Invocation` that checks a message's results."""

    router: ResultRouter
    timed_out: Collection[int]

    def validate(self, outcome: bytes | Status | Split) -> None: ...


class _ResultCheck:
    """Raises, before the middleware finishes, the errors with which a message would fail after its function returns."""

    def __init__(self, work: Work | None, timeout_ns: int | None, is_live: bool = False) -> None:
        assert work is not None, "functions run only for messages"
        self._work = work
        self._is_live = is_live
        self._invocation = cast(_Invocation, work.invocation)
        self._ends_at = None if timeout_ns is None else work.now() + timeout_ns
        self._collector = ResultCollector(self._invocation.router)

    def add(self, value: Any) -> Any:
        """Check one result of a generator, and return it."""
        if self._is_live:  # such results are not kept, and only the size of each is limited
            self._invocation.router.route_result(value)
        else:
            self._collector.add_all((value,))
        return value

    def finish(self, result: Any = None) -> Any:
        """Check the function's return value, and return it. An iterator is consumed, so that its code runs too."""
        if isinstance(result, Iterator):
            result = iter(list(map(self.add, result)))
        elif result is not None:
            self.add(result)
        self._invocation.validate(self._collector.outcome())
        # The clock matters too, because the timer cannot fire while a function blocks the event loop or holds the GIL.
        is_late = self._ends_at is not None and self._work.now() >= self._ends_at
        if is_late or self._work.index in self._invocation.timed_out:
            raise TimedOut("the function ran longer than its timeout")
        return result


class _Chain:
    """Wraps one server function in its middleware. There is a `for_*` method that builds the wrapper for each kind of
    function, such as `for_coroutine`.
    """

    def __init__(self, name: str, function: Function, tracing: Tracing | None, methods: list[Middleware]) -> None:
        self._name = name
        self._function = function
        self._timeout_ns = options_of(function).timeout_ns
        self._is_live = options_of(function).live
        self._tracing = tracing
        self._middleware = methods if tracing is None else [tracing.around_function, *methods]

    async def _enter(self, scope: Scope, work: Work | None) -> BaseException | None:
        assert work is not None, "functions run only for messages"
        call = ServerCall(work.batch.header.target.server, self._name, Envelope(work, work.index))
        error = await scope.enter(self._middleware, call)
        if isinstance(error, Forbidden) and not isinstance(error, ApplicationError):
            # Like a bad payload, this is neither retried nor logged.
            return RefusedResult("BAD_REQUEST", "Forbidden", f"rejected the message: {error}")
        return error

    def for_plain(self) -> Function:
        def run(payload: Any) -> Any:
            scope, check = Scope(), _ResultCheck(CURRENT.get(), self._timeout_ns, self._is_live)
            raise_if(complete(self._enter, scope, CURRENT.get()))
            try:
                result = self._function(payload)
                if isinstance(result, Iterator):
                    return _results_within(scope, check, result)
                check.finish(result)
            except BaseException as error:  # raised again, unless a middleware replaces it
                raise_if(complete(scope.leave, error))
            raise_if(complete(scope.leave, None))
            return result

        return run

    def for_coroutine(self) -> Function:
        async def run(payload: Any) -> Any:
            scope, check = Scope(), _ResultCheck(CURRENT.get(), self._timeout_ns)
            raise_if(await self._enter(scope, CURRENT.get()))
            try:
                result = check.finish(await self._function(payload))
            except BaseException as error:  # raised again, unless a middleware replaces it
                raise_if(await scope.leave(error))
            raise_if(await scope.leave(None))
            return result

        return run

    def for_async_generator(self) -> Function:
        async def run(payload: Any) -> AsyncIterator[Any]:
            scope, check = Scope(), _ResultCheck(CURRENT.get(), self._timeout_ns, self._is_live)
            raise_if(await self._enter(scope, CURRENT.get()))
            try:
                async with aclosing(self._function(payload)) as results:
                    async for result in results:
                        yield check.add(result)
                check.finish()
            except BaseException as error:  # raised again, unless a middleware replaces it
                raise_if(await scope.leave(error))
            raise_if(await scope.leave(None))

        return run

    def for_batch(self, awaits: bool) -> Function:
        async def run(payloads: Any) -> list[Any]:
            return await self._run_batch(payloads, awaits)

        return run if awaits else lambda payloads: complete(run, payloads)

    async def _run_batch(self, payloads: Sequence[Any], awaits: bool) -> list[Any]:
        """Run the middleware separately for each message of a batch, each in its own `contextvars.Context`. The
        function is called once, with the messages that no middleware has rejected.
        """
        first = CURRENT.get()
        assert first is not None, "functions run only for messages"
        works, contexts = first.together, [copy_context() for _ in payloads]
        scopes = [Scope(context) for context in contexts]
        checks = [_ResultCheck(work, self._timeout_ns) for work in works]
        outcomes: list[Any] = []
        for work, context, scope in zip(works, contexts, scopes, strict=True):
            single = replace(work, together=())
            context.run(CURRENT.set, single)
            outcomes.append(await self._enter(scope, single))
            if outcomes[-1] is not None and not isinstance(outcomes[-1], Exception):  # the whole call was cancelled
                outcomes += outcomes[-1:] * (len(works) - len(outcomes))
                break
        admitted = [index for index, error in enumerate(outcomes) if error is None]
        has_raised = False
        try:
            raise_if(
                next((error for error in outcomes if error is not None and not isinstance(error, Exception)), None)
            )
            results: Any = []
            if admitted:
                first.narrow_batch([works[index] for index in admitted])
                traced = self._tracing and self._tracing.around_batch([contexts[index] for index in admitted])
                with traced or nullcontext():
                    results = self._function([payloads[index] for index in admitted])
                    results = await results if awaits else results
            check_batch(results, len(admitted))
        except BaseException as error:  # becomes the outcome of each message
            results, has_raised = [error] * len(admitted), True
        for index, result in zip(admitted, results, strict=True):
            try:
                raise_if(result if isinstance(result, BaseException) else None)
                outcomes[index] = checks[index].finish(iter(result) if isinstance(result, list) else result)
            except BaseException as error:  # becomes the outcome of this message
                outcomes[index] = await scopes[index].leave(error)
            else:
                if (raised := await scopes[index].leave(None)) is not None:
                    outcomes[index] = raised
        return FailedBatch(outcomes, set(admitted)) if has_raised else outcomes


def check_batch(results: object, count: int) -> None:
    """Raise RefusedResult unless a batch function has returned one item for each of the `count` messages in the
    batch.
    """
    size = len(results) if isinstance(results, list | tuple) else None
    if size != count:
        description = type(results).__name__ if size is None else f"{size} results"
        raise RefusedResult(
            "BAD_RESULT",
            "TypeError" if size is None else "ValueError",
            f"returned {description} for a batch of {count}, but must return a list with one item per message",
        )


def _results_within(scope: Scope, check: _ResultCheck, results: Iterator[Any]) -> Generator[Any, None, None]:
    try:
        with closing(results) if isinstance(results, Generator) else nullcontext():
            yield from map(check.add, results)
        check.finish()
    except BaseException as error:  # raised again, unless a middleware replaces it
        raise_if(complete(scope.leave, error))
    raise_if(complete(scope.leave, None))

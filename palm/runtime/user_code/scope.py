"""Runs the middleware of one call, on a server or a client.

If a middleware is a generator, the code before its `yield` runs before the call, and the code after its `yield` runs
after the call. A middleware can also be a plain function, or return a context manager.

The methods of `Scope` are coroutines, so that blocking and async code can share one implementation. These
coroutines suspend only if a middleware is async. Blocking code can therefore run the coroutines with the `complete`
helper, without an event loop.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from contextvars import Context
from types import coroutine
from typing import Any, TypeVar, TypeVarTuple

Value = TypeVar("Value")
Arguments = TypeVarTuple("Arguments")

Middleware = Callable[[Any], object]
"""A middleware function, which takes an object that describes the call. The function may yield once, at the point where
the wrapped call should run, or it may return a context manager.
"""

_Started = Generator[object, None, object] | AsyncGenerator[object, None]


class Scope:
    """The stack of middleware that has started for one call and has not finished yet.

    `enter` and `leave` return any exception instead of raising it. If a `contextvars.Context` is given, the middleware
    runs in that context, so any context variables that it sets are hidden from the surrounding code.
    """

    def __init__(self, context: Context | None = None) -> None:
        self.context = context
        self._entered: list[_Started] = []

    async def enter(self, middleware: Iterable[Middleware], call: object) -> BaseException | None:
        """Run each middleware up to its `yield`. If one of them raises an exception, finish those that have already
        started, and return the exception.
        """
        entering = self._enter(middleware, call)
        return await (entering if self.context is None else await_in_context(self.context, entering))

    async def leave(self, error: BaseException | None) -> BaseException | None:
        """Finish the middleware in reverse order, and return the exception with which the call ends, if any.

        If `error` is not None, it is raised inside each middleware at its `yield`. A middleware can replace the error
        with another exception, but cannot suppress it.
        """
        leaving = self._leave(error)
        return await (leaving if self.context is None else await_in_context(self.context, leaving))

    async def _enter(self, middleware: Iterable[Middleware], call: object) -> BaseException | None:
        for method in middleware:
            try:
                returned = method(call)
                if isinstance(returned, AbstractContextManager):
                    returned = _entering(returned)
                elif isinstance(returned, AbstractAsyncContextManager):
                    returned = _entering_async(returned)
                if not isinstance(returned, Generator | AsyncGenerator):
                    _check_returned(method, await returned if inspect.isawaitable(returned) else returned)
                elif await _resume(returned, None):  # a middleware skips a call by returning before its `yield`
                    self._entered.append(returned)
            except BaseException as error:  # returned to the caller, which raises it
                return await self._leave(_as_failure(error))
        return None

    async def _leave(self, error: BaseException | None) -> BaseException | None:
        original, frames = error, None if error is None else error.__traceback__
        while self._entered:
            generator = self._entered.pop()
            try:
                if await _resume(generator, error, is_leaving=True):
                    generator.close() if isinstance(generator, Generator) else await generator.aclose()
                    error = RuntimeError(f"middleware {_name_of(generator)!r} must yield only once")
            except BaseException as raised:  # returned to the caller, which raises it
                error = raised if raised is error else _as_failure(raised)
        try:
            return error.with_traceback(frames) if error is not None and error is original else error
        finally:
            del error, original  # as in `raise_if`


async def _resume(generator: _Started, error: BaseException | None, *, is_leaving: bool = False) -> bool:
    """Run a middleware up to its next `yield`, and return False if it returns instead."""
    try:
        if isinstance(generator, Generator):
            try:
                next(generator) if error is None else generator.throw(error)
            except StopIteration as end:
                _check_returned(generator, None if is_leaving else end.value)
                return False
        else:
            try:
                await (anext(generator) if error is None else generator.athrow(error))
            except StopAsyncIteration:
                return False
    finally:
        del error  # as in `raise_if`
    return True


def _as_failure(error: BaseException) -> BaseException:
    """Replace an exception that would silently end the caller's loop with a RuntimeError, as generators do."""
    if not isinstance(error, StopIteration | StopAsyncIteration):
        return error
    failure = RuntimeError(f"a middleware raised {type(error).__name__}")
    failure.__cause__ = error
    return failure


def is_async(function: Callable[..., object]) -> bool:
    """Whether a function or callable object is a coroutine function or an async generator function, even if decorators
    wrap it.
    """
    forms = (function, inspect.unwrap(function), type(function).__call__)
    return any(inspect.iscoroutinefunction(form) or inspect.isasyncgenfunction(form) for form in forms)


def complete(function: Callable[[*Arguments], Coroutine[Any, Any, Value]], *arguments: *Arguments) -> Value:
    """Call a `Scope` coroutine function, run it to completion without an event loop, and return its result. Raises
    RuntimeError if a middleware suspends.

    The coroutine is created here because a signal handler can raise on entry to this function, which would leave the
    caller's coroutine never awaited.
    """
    try:
        (step := function(*arguments)).send(None)
    except StopIteration as end:
        value: Value = end.value
        return value
    step.close()
    raise RuntimeError("a middleware awaited in blocking code: write it as a plain function or generator")


def raise_if(error: BaseException | None) -> None:
    if error is not None:
        try:
            raise error
        finally:
            del error  # its traceback has this frame, and the cycle would keep the payloads in all frames


def _check_returned(middleware: object, value: object) -> None:
    """Raise TypeError if a middleware has returned a value. If return values were ignored, an authorization check that
    used `return False` to reject a call would silently let the call through.
    """
    if value is not None:
        name = _name_of(middleware)
        raise TypeError(f"middleware {name!r} returned {type(value).__name__}: to reject a call, raise palm.Forbidden")


def _name_of(middleware: object) -> object:
    return getattr(middleware, "__name__", middleware)


def _entering(manager: AbstractContextManager[object]) -> Generator[None, None, None]:
    with manager:
        yield


async def _entering_async(manager: AbstractAsyncContextManager[object]) -> AsyncGenerator[None, None]:
    async with manager:
        yield


@coroutine
def await_in_context(context: Context, step: Coroutine[Any, Any, Value]) -> Generator[Any, None, Value]:
    """Await a coroutine in the current task, but run its code in the given `contextvars.Context`."""
    error: BaseException | None = None
    while True:
        try:
            future = context.run(step.send, None) if error is None else context.run(step.throw, error)
        except StopIteration as end:
            value: Value = end.value
            return value
        finally:
            error = None  # as in `raise_if`
        try:
            error = yield future
        except BaseException as thrown:  # a cancellation, which is passed on to the coroutine
            error = thrown

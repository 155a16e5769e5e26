"""Wraps a server's functions to record each start, `await` and return, and to let faults be injected at those
moments.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Generator, Iterable, Iterator
from contextlib import aclosing, suppress
from functools import partial, wraps
from itertools import count
from traceback import walk_tb
from types import coroutine
from typing import Any, Protocol, cast

from palm.core.application_errors import label_of
from palm.payloads.answers import checked, is_answer
from palm.runtime.user_code.declarations.functions import Function
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.sim.cluster import Cluster
from palm.sim.draws import DrawKey
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.model import AWAIT, RETURN, START, Execution, Timeline, show
from palm.sim.timing import task_start_delay
from palm.sim.user_code import effects
from palm.sim.user_code.origin import SourceLine, current_batch, current_message
from palm.sim.user_code.unsupported.real_io import RealIO
from palm.sim.user_code.user_files import is_user_file

MAX_SHOWN_RESULTS = 10


class _Begin(Protocol):
    """Records the start of a call. `process` is needed outside user code, where there is no current one."""

    def __call__(self, payloads: tuple[Any, ...], process: effects.Process | None = None) -> Execution | None: ...


class FunctionTracer:
    """Wraps server functions so that their calls are recorded in a test's timeline.

    The `wrap` method is meant to be assigned to `Cluster.wrap`. Each wrapper is the same kind of function (plain, async
    or generator) as the original.
    """

    def __init__(self, cluster: Cluster, timeline: Timeline, *, shuffles_tasks: bool = False) -> None:
        self._timeline = timeline
        self._kernel = cluster.world.kernel
        start_delay = task_start_delay(self._kernel.seed if shuffles_tasks else 0)
        key = DrawKey(self._kernel.seed, "timing/tasks")
        self._start_delays_ns = map(partial(key.sample, start_delay), count(1))

    def wrap(self, instance: str, function: Function) -> Function:
        original = inspect.unwrap(function, stop=inspect.ismethod)
        version = type(getattr(original, "__self__", None)).__name__
        name = f"{instance.partition('[')[0]}.{getattr(function, '__name__', 'function')}"
        code = getattr(inspect.unwrap(function), "__code__", None)
        line = SourceLine(code.co_filename, code.co_firstlineno) if code and is_user_file(code.co_filename) else None

        def begin(payloads: tuple[Any, ...], process: effects.Process | None = None) -> Execution | None:
            if RealIO.active is not None:
                RealIO.active.follow_calls_once(original)
            return self._begin(instance, name, version, line, payloads, process or effects.current_process())

        if inspect.isasyncgenfunction(function):
            return wraps(function)(self._wrap_async_generator(function, begin))
        if inspect.iscoroutinefunction(function):
            return wraps(function)(self._wrap_coroutine(function, begin))
        return wraps(function)(self._wrap_plain(function, begin))

    def _begin(
        self,
        instance: str,
        function: str,
        version: str,
        line: SourceLine | None,
        payloads: tuple[Any, ...],
        process: effects.Process | None,
    ) -> Execution | None:
        if process is None or self._timeline.is_full:
            return None
        message = current_message()
        payload = ", ".join(map(show, payloads))
        job, stage, sequence = (message.header.job, message.header.stage, message.sequence) if message else (None, 0, 0)
        identity = ((message and message.id) or (job, sequence), stage, function, payload)
        execution = Execution(
            identity,
            job,
            int(sequence),
            instance,
            function,
            version,
            payload,
            self._kernel.now,
            line,
            len(payloads) == 2,
        )
        self._timeline.begin(execution, process, message)
        if self._timeline.call_log is not None and message is not None and len(payloads) == 1:
            self._timeline.call_log.begin(execution, message, current_batch())
        return execution

    def _returned(self, execution: Execution, result: object) -> None:
        if self._timeline.call_log is not None:
            self._timeline.call_log.end(execution, result)
        shown = show(result)
        self._timeline.end(execution, "returned", shown)
        if self._timeline.has_moments:
            report_blocking(RETURN, f"returns {shown}")

    def _raised(self, execution: Execution, error: BaseException) -> None:
        text = record_error(self._timeline, execution, error)
        self._timeline.end(execution, "raised", text)
        report_blocking(RETURN, f"raises {text}")

    def _delays_after_yield(self, execution: Execution, generator: object) -> Iterable[int]:
        on_yield = self._timeline.on_yield
        return () if on_yield is None else on_yield(execution, generator)

    # -- plain functions ----------------------------------------------------------------------------------------------

    def _wrap_plain(self, function: Function, begin: _Begin) -> Function:
        def traced(*payloads: Any) -> Any:
            if not self._timeline.has_quiet_rows and (work := CURRENT.get()) and work.batch.header.is_direct:
                return self._run_row(function, begin, payloads, work)
            execution = begin(payloads)
            if execution is None:
                return function(*payloads)
            if self._timeline.has_moments:
                report_blocking(START, f"starts {execution.function}")
            try:
                result = function(*payloads)
            except Exception as error:  # recorded, and raised again
                self._raised(execution, error)
                raise
            if type(result) is not bytes and isinstance(result, Iterator):
                return self._follow(execution, result)
            self._returned(execution, result)
            return result

        return traced

    def _run_row(self, function: Function, begin: _Begin, payloads: tuple[Any, ...], work: Work) -> Any:
        """Call a function, and record that only if it does I/O, raises or yields. Recording costs more than a row."""
        recorded: list[Execution | None] = []

        def record() -> Execution | None:
            if not recorded:
                recorded.append(begin(payloads, process))
            return recorded[0]

        process = cast(effects.Process, effects.current_process())
        key = process.label, work.batch.header, work.batch.sequences[work.index]
        self._timeline.unrecorded[key] = record
        try:
            result = function(*payloads)
        except Exception as error:  # recorded, and raised again
            if execution := record():
                self._raised(execution, error)
            raise
        finally:
            self._timeline.unrecorded.pop(key, None)
        if isinstance(result, Iterator) and (execution := record()):
            return self._follow(execution, result)
        if recorded and (execution := recorded[0]):
            self._returned(execution, result)
        return result

    def _follow(self, execution: Execution, results: Iterator[Any]) -> Iterator[Any]:
        first: list[Any] = []
        try:
            for result in results:
                first += [result][: MAX_SHOWN_RESULTS - len(first)]
                delays_ns = self._delays_after_yield(execution, results)
                yield result
                for delay_ns in delays_ns:
                    cast(effects.Process, effects.current_process()).block(delay_ns)
        except Exception as error:  # recorded, and raised again
            self._raised(execution, error)
            raise
        except GeneratorExit:
            self._timeline.end(execution, "returned", show(first))
            if isinstance(results, Generator):
                results.close()
            raise
        self._returned(execution, first)

    # -- async functions ----------------------------------------------------------------------------------------------

    def _wrap_coroutine(self, function: Function, begin: _Begin) -> Function:
        async def traced(*payloads: Any) -> Any:
            await self._shuffle()
            execution = begin(payloads)
            if execution is None:
                return await function(*payloads)
            try:
                await report(START, f"starts {execution.function}")
                running = function(*payloads)
                result = await _report_awaits(execution, running, running)
            except (Exception, asyncio.CancelledError) as error:  # recorded, and raised again
                self._raised(execution, error)
                raise
            self._returned(execution, result)
            return result

        return traced

    def _wrap_async_generator(self, function: Function, begin: _Begin) -> Function:
        async def traced(*payloads: Any) -> AsyncIterator[Any]:
            await self._shuffle()
            execution = begin(payloads)
            async with aclosing(function(*payloads)) as results:
                if execution is None:
                    async for result in results:
                        yield result
                    return
                first: list[Any] = []
                try:
                    await report(START, f"starts {execution.function}")
                    while True:
                        result = await _report_awaits(execution, anext(results), results)
                        first += [result][: MAX_SHOWN_RESULTS - len(first)]
                        delays_ns = self._delays_after_yield(execution, results)
                        yield result
                        for delay_ns in delays_ns:
                            await asyncio.sleep(delay_ns / NANOSECONDS)
                except StopAsyncIteration:
                    self._returned(execution, first)
                except (Exception, asyncio.CancelledError) as error:  # recorded, and raised again
                    self._raised(execution, error)
                    raise
                except GeneratorExit:
                    self._timeline.end(execution, "returned", show(first))
                    raise

        return traced

    async def _shuffle(self) -> None:
        if delay_ns := next(self._start_delays_ns):
            await asyncio.sleep(delay_ns / NANOSECONDS)


def record_error(timeline: Timeline, execution: Execution, error: BaseException) -> str:
    """Store in a call the exception that has ended it, and return that exception as one line."""
    error = checked(error)
    execution.answer = label_of(error) if is_answer(error) else ""
    text = execution.answer or type(error).__name__
    with suppress(Exception):  # an error from the user's __str__ must not replace this one
        text = f"{text}: {error}".removesuffix(": ").partition("\n")[0][:200]
    execution.line = _raised_at(error) or execution.line
    execution.error_types = error_types_of(error)
    execution.error_classes = error_classes_of(error)
    execution.has_wrapped_error = len(causes(error)) > 1
    execution.is_cancelled = isinstance(error, asyncio.CancelledError)
    timeline.on_error(execution, error)
    return text


def error_types_of(error: BaseException) -> tuple[str, ...]:
    return tuple(kind.__name__ for cause in causes(error) for kind in type(cause).__mro__)


def error_classes_of(error: BaseException) -> tuple[str, ...]:
    """Return the full names of the classes of an exception, and of those that it wraps with `raise ... from`.

    Unlike `error_types_of`, this leaves out an exception whose handler merely failed.
    """
    chain = [error]
    while (cause := chain[-1].__cause__) is not None and not any(cause is seen for seen in chain):
        chain.append(cause)
    return tuple(full_name_of(kind) for link in chain for kind in type(link).__mro__)


def full_name_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def report_blocking(kind: str, description: str) -> None:
    for delay_ns in effects.report_moment(kind, description):
        cast(effects.Process, effects.current_process()).block(delay_ns)


async def report(kind: str, description: str) -> None:
    for delay_ns in effects.report_moment(kind, description):
        await asyncio.sleep(delay_ns / NANOSECONDS)


@coroutine
def _report_awaits(execution: Execution, awaitable: Any, owner: object) -> Generator[Any, None, Any]:
    """Await `awaitable`, and record a timeline entry each time that it resumes.

    `owner` is the user's coroutine or async generator, whose frame gives the current source line. An I/O operation,
    such as an HTTP request, already has its own timeline entry. No further entry is recorded for an `await` inside such
    an operation.
    """
    error: BaseException | None = None
    while True:
        try:
            future = awaitable.send(None) if error is None else awaitable.throw(error)
        except StopIteration as stop:
            return stop.value
        execution.line = _suspended_at(owner) or execution.line
        is_in_effect, error = execution.open_effects > 0, None
        try:
            yield future
            if not is_in_effect:
                yield from report(AWAIT, "resumes").__await__()
        except GeneratorExit:
            awaitable.close()
            raise
        except BaseException as thrown:  # passed on to the user's coroutine
            error = thrown


def _suspended_at(awaited: Any) -> SourceLine | None:
    """Return the innermost line of user code in a chain of suspended coroutines."""
    line = None
    while frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "ag_frame", None):
        if is_user_file(frame.f_code.co_filename):
            line = SourceLine(frame.f_code.co_filename, frame.f_lineno)
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "ag_await", None)
    return line


def causes(error: BaseException) -> list[BaseException]:
    """Return the exception and all exceptions related to it. The related exceptions are its chain of `__cause__` and
    `__context__` exceptions, and the members of any exception group in that chain.
    """
    found = [error]
    for cause in found:
        linked = (
            cause.__cause__,
            cause.__context__,
            *(cause.exceptions if isinstance(cause, BaseExceptionGroup) else ()),
        )
        found += [other for other in linked if other is not None and not any(other is seen for seen in found)]
    return found


def _raised_at(error: BaseException) -> SourceLine | None:
    lines = [SourceLine(frame.f_code.co_filename, number) for frame, number in walk_tb(error.__traceback__)]
    return next((line for line in reversed(lines) if is_user_file(line.file)), None)

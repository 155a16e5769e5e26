"""The child process that `palm.lab.determinism` starts twice to check that simulations are deterministic. The process
runs scenarios and logs everything that could differ between runs.

Each log line records a trace event or a result of user code. On request, the process also captures the stack that
produced one event. The process can also log every line executed in selected calls of user code, with the variables that
each line changed.
"""

from __future__ import annotations

import functools
import inspect
import json
import os
import sys
import traceback
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from itertools import count
from types import FrameType
from typing import IO, Any

from palm.errors import HarnessError, PalmError
from palm.runtime.user_code.declarations.functions import Function
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from palm.sim.user_code.user_files import is_user_file

MAX_STEPS = 20_000
"""The maximum number of executed lines of user code that are traced. If two runs first differ after this many lines,
the difference is reported without a source line.
"""
WARM_UP_EVENTS = 1_000
"""The number of events after which the warm-up simulation is stopped. After this many events, a simulation has had
nearly all of its side effects on the process, such as imports and filled caches.
"""
_MAX_CHARS = 200
_DEEP, _WIDE = 3, 50


@dataclass(slots=True)
class Inspection:
    """Selects the parts of a simulation to trace in detail, and collects the resulting stack and executed lines.

    `event` is the index of the log line whose stack should be captured. `calls` selects, by sequence number, the calls
    of user code to trace line by line.
    """

    event: int = -1
    calls: frozenset[int] = frozenset()
    stack: list[str] = field(default_factory=list)
    steps: list[tuple[str, int, dict[str, str]]] = field(default_factory=list)


class TraceLogger:
    """Logs the events and user code results of one simulation, for comparison with another process. The simulator
    passes every server function through `wrap`, so that every call of a server function is logged.
    """

    def __init__(self, write: Callable[[str], object], inspection: Inspection) -> None:
        self._write = write
        self._inspection = inspection
        self._lines = 0
        self._calls = count()

    def log(self, line: str) -> None:
        self._write(f"{line}\n")
        if self._lines == self._inspection.event:
            self._inspection.stack = [
                f"{frame.filename}:{frame.lineno} in {frame.name}" for frame in traceback.extract_stack()[:-1]
            ]
        self._lines += 1

    def wrap(self, instance: str, function: Function) -> Function:
        """Wrap the function so that each call and each result is logged."""
        begin = functools.partial(self._begin, instance, function)
        log_call = functools.partial(self._log_call, instance, function)

        if inspect.isasyncgenfunction(function):

            @functools.wraps(function)
            async def async_generator(payload: bytes) -> AsyncIterator[Any]:
                call = begin(payload)
                async for result in function(payload):
                    log_call(call, "gave", result)
                    yield result
                log_call(call, "ended", None)

            return async_generator
        if inspect.iscoroutinefunction(function):

            @functools.wraps(function)
            async def coroutine(payload: bytes) -> Any:
                call = begin(payload)
                return log_call(call, "returned", await function(payload))

            return coroutine

        @functools.wraps(function)
        def plain_function(*payloads: bytes) -> Any:  # a reduce function takes two
            call = begin(payloads[0] if len(payloads) == 1 else payloads)
            with _LineTracer(self._inspection) if call in self._inspection.calls else nullcontext():
                result = function(*payloads)
                if isinstance(result, Iterator):
                    result = [log_call(call, "gave", item) for item in result]
                    log_call(call, "ended", None)
                    return iter(result)
            return log_call(call, "returned", result)

        return plain_function

    def _begin(self, instance: str, function: Function, payload: object) -> int:
        call = next(self._calls)
        self._log_call(instance, function, call, "took", payload)
        return call

    def _log_call(self, instance: str, function: Function, call: int, event: str, value: Any) -> Any:
        code = getattr(inspect.unwrap(function), "__code__", None)
        location = "" if code is None else f"{code.co_filename}:{code.co_firstlineno}"
        name = getattr(function, "__qualname__", "a function")
        record = {"instance": instance, "function": name, "call": call, "what": event, "value": stable_repr(value)}
        self.log(json.dumps({**record, "where": location}))
        return value


class _LineTracer:
    """Traces each line of user code, and the variables that the line changes, during a selected call.

    If the selected call blocks, lines from other calls appear in the trace too. Those extra lines appear in the same
    order in both processes whose traces are compared.
    """

    def __init__(self, inspection: Inspection) -> None:
        self._inspection = inspection
        self._frames: dict[FrameType, tuple[int, dict[str, str]]] = {}

    def __enter__(self) -> None:
        sys.settrace(self._on_call)

    def __exit__(self, *error: object) -> None:
        sys.settrace(None)

    def _on_call(self, frame: FrameType, event: str, argument: object) -> Callable[..., Any] | None:
        if not is_user_file(frame.f_code.co_filename):
            return None
        self._frames[frame] = frame.f_lineno, {}
        return self._on_line

    def _on_line(self, frame: FrameType, event: str, argument: object) -> Callable[..., Any]:
        line, before = self._frames[frame]
        values = _values(frame)
        changed = {name: value for name, value in values.items() if before.get(name) != value}
        if event == "return":
            changed["the result"] = stable_repr(argument)
        if len(self._inspection.steps) < MAX_STEPS:
            self._inspection.steps.append((frame.f_code.co_filename, line, changed))
        self._frames[frame] = frame.f_lineno, values
        return self._on_line


def _values(frame: FrameType) -> dict[str, str]:
    values = {}
    for name, value in frame.f_locals.items():
        if name == "self":
            attributes = getattr(value, "__dict__", {})
            values.update({f"self.{attribute}": stable_repr(value) for attribute, value in attributes.items()})
        else:
            values[name] = stable_repr(value)
    return values


def stable_repr(value: Any, depth: int = _DEEP) -> str:
    """Format a value identically in every process: without memory addresses, and with sets sorted."""
    if value is None or isinstance(value, bool | int | float | complex | str | bytes | bytearray):
        text = repr(value)
        return text if len(text) <= _MAX_CHARS else f"{text[:_MAX_CHARS]}... ({len(text)} characters)"
    if depth and isinstance(value, list | tuple):
        return _format_items(
            "[]" if isinstance(value, list) else "()", (stable_repr(item, depth - 1) for item in value[:_WIDE]), value
        )
    if depth and isinstance(value, set | frozenset):
        return _format_items("{}", sorted(stable_repr(item, depth - 1) for item in value)[:_WIDE], value)
    if depth and isinstance(value, dict):
        items = list(value.items())[:_WIDE]
        return _format_items(
            "{}", (f"{stable_repr(key, depth - 1)}: {stable_repr(item, depth - 1)}" for key, item in items), value
        )
    return f"<{type(value).__qualname__}>"


def _format_items(brackets: str, items: Iterable[str], value: Any) -> str:
    more = f", ... of {len(value)}" if len(value) > _WIDE else ""
    return f"{brackets[0]}{', '.join(items)}{more}{brackets[1]}"


def run_logged(path: str, seed: int, out: IO[str], inspection: Inspection) -> dict[str, Any]:
    """Simulate a scenario with one seed, and write its log to `out`. Return a summary for the parent process, which
    compares two such runs.
    """
    logger = TraceLogger(out.write, inspection)
    try:
        result = run(load(path), seed, trace=logger.log, wrap=logger.wrap)
        logger.log(json.dumps({"end": [repr(check) for check in result.checks]}))
        summary: dict[str, Any] = {
            "trace_hash": result.trace_hash,
            "events": result.events,
            "verdict": result.verdict.value,
        }
    except PalmError as error:
        summary = {"failed": f"{type(error).__name__}: {error}"}
        logger.log(json.dumps(summary))
    return {**summary, "stack": inspection.stack, "steps": inspection.steps}


class _WarmedUp(HarnessError):
    """Raised to stop the warm-up simulation, which precedes the run that is checked for determinism."""


def warm_up(path: str, seed: int) -> None:
    """Run the start of a scenario as a warm-up, and ignore the outcome. The warm-up loads libraries and lets them
    accumulate state before the run that is checked for determinism.
    """
    events = count(1)

    def stop_when_warm(line: str) -> None:
        if next(events) >= WARM_UP_EVENTS:
            raise _WarmedUp

    with suppress(PalmError):
        run(load(path), seed, trace=stop_when_warm)


def main() -> None:
    """Read one request per line from stdin, and print one line of JSON when each run has finished."""
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # discard what user code prints
    run_before: set[str] = set()
    for line in sys.stdin:
        path, seed, out_path, event, *calls = json.loads(line)
        if "--used" in sys.argv and path not in run_before:
            run_before.add(path)
            warm_up(path, seed)
        with open(out_path, "w", encoding="utf-8") as out:
            summary = run_logged(path, seed, out, Inspection(event, frozenset(calls)))
        replies.write(json.dumps(summary) + "\n")
        replies.flush()


if __name__ == "__main__":
    main()

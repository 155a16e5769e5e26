"""The logger `palm.tasks`, which has a line for each task that ends as failed, from the process that has recorded that.

In a simulation it is silent unless its own level is set, and it starts no timer, so it changes no test's records or
trace. The summary of omitted lines then waits for a dispatcher's next iteration, or for the next failure.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
import time
from collections import Counter, deque
from contextlib import suppress
from math import inf
from typing import Iterable, NamedTuple
from weakref import WeakKeyDictionary

from palm.core.text.printable import one_line
from palm.errors import ApplicationError, HandlerFailed, JobCancelled, PalmError, format_exception_line
from palm.runtime.logs.handler_errors import printing_handler_errors
from palm.runtime.logs.ring import server_logger
from palm.tasks.commands import palm_command
from palm.tasks.records import MAX_TRY_TEXT, decode_error, parse_queue
from palm.wire.failure import shorten

MAX_LINES = 200
INTERVAL_S = 10.0
"""A process logs `MAX_LINES` failures in this time. An expired backlog could otherwise flood the log collector."""

MAX_LOGGING_S = 1.0
"""How much of an interval the log handlers may take. One that sends mail or requests holds up the caller."""

MAX_SUMMARIZED_FUNCTIONS = 5


class TaskFailure(NamedTuple):
    """The columns of a task that has just ended with an error."""

    number: int
    finished_at: float
    namespace: str
    id: str
    queue: str
    name: str
    attempts: int
    error: str

    @property
    def function(self) -> str:
        return self.name or parse_queue(self.queue).text


FAILURE_COLUMNS = ", ".join(TaskFailure._fields)


class TaskLog:
    """The log of one process. Any thread may use it. It has no lock, which the simulator would have to schedule."""

    def __init__(self, *, is_simulated: bool) -> None:
        self.logger = server_logger("palm.tasks")
        self._is_simulated = is_simulated
        self._interval_ends_at = -inf
        self._line_count = 0
        self._logging_s = 0.0
        self._omitted: deque[str] = deque()
        """The function of each failure that the next summary counts."""

    def is_enabled_for(self, level: int) -> bool:
        if self._is_simulated and self.logger.level == logging.NOTSET:
            return False
        return self.logger.isEnabledFor(level)

    def write(self, level: int, text: str, *arguments: object, task: str | None = None) -> None:
        """Log a line. This never raises, because the change that the line describes has been committed."""
        with printing_handler_errors():
            self.logger.log(level, text, *arguments, extra=None if task is None else {"palm_task": task}, stacklevel=2)

    def log_failures(self, failures: Iterable[TaskFailure]) -> None:
        """Log the failures of a committed transaction, except for cancellations and application errors."""
        if not self.is_enabled_for(logging.WARNING):
            return
        for failure in failures:
            error = decode_error(failure.error)
            if isinstance(error, ApplicationError | JobCancelled):
                continue
            if self._take_line():
                began = time.monotonic()
                self.write(
                    logging.WARNING,
                    "task %r (%s) failed after %s: %s; see `%s`",
                    failure.id,
                    failure.function,
                    "1 try" if failure.attempts == 1 else f"{failure.attempts} tries",
                    one_line(shorten(_cause(failure.id, error), MAX_TRY_TEXT)),
                    palm_command("tasks show", failure.namespace, failure.id),
                    task=failure.id,
                )
                self._logging_s += time.monotonic() - began
            else:
                self._omit(failure)

    @property
    def is_summary_due(self) -> bool:
        return bool(self._omitted) and time.monotonic() >= self._interval_ends_at

    def summarize(self) -> None:
        """Log how many failures have had no line since the last summary, if any."""
        counts = Counter[str]()
        with suppress(IndexError):
            while True:
                counts[self._omitted.popleft()] += 1
        if counts:
            self.write(
                logging.WARNING,
                "%d more tasks failed, beyond the limit of %d lines or %g s of logging in %g s (%s); "
                "see `palm tasks errors`",
                counts.total(),
                MAX_LINES,
                MAX_LOGGING_S,
                INTERVAL_S,
                ", ".join(f"{count} of {name}" for name, count in counts.most_common(MAX_SUMMARIZED_FUNCTIONS)),
            )

    def _take_line(self) -> bool:
        if time.monotonic() >= self._interval_ends_at:
            self.summarize()
            self._interval_ends_at, self._line_count, self._logging_s = time.monotonic() + INTERVAL_S, 0, 0.0
        self._line_count += 1
        return self._line_count <= MAX_LINES and self._logging_s < MAX_LOGGING_S

    def _omit(self, failure: TaskFailure) -> None:
        is_first = not self._omitted
        self._omitted.append(failure.function)
        if is_first and not self._is_simulated:  # a client may never run another transaction
            timer = threading.Timer(self._interval_ends_at - time.monotonic(), self.summarize)
            timer.name, timer.daemon = "palm-task-log", True
            with suppress(RuntimeError):  # the interpreter is exiting, which also logs the summary
                timer.start()


_REAL_LOGS: dict[int, TaskLog] = {}
"""By pid, because a forked process must not repeat its parent's summary."""

_SIMULATED_LOGS: WeakKeyDictionary[object, dict[int, TaskLog]] = WeakKeyDictionary()


def task_log() -> TaskLog:
    """Return the log of the current real or simulated process."""
    simulation, pid = current_simulation(), os.getpid()
    logs = _REAL_LOGS if simulation is None else _SIMULATED_LOGS.setdefault(simulation, {})
    return logs.get(pid) or logs.setdefault(pid, TaskLog(is_simulated=simulation is not None))


def current_simulation() -> object:
    """Return an object that identifies the simulation whose process or test is running, or None."""
    sandbox = sys.modules.get("palm.sim.user_code.environment")  # production never imports the simulator
    if sandbox is None:
        return None
    if (environment := sandbox.current_environment()) is not None:
        return environment.world
    return next(reversed(sandbox.thread.test_clocks), None)


@atexit.register
def _summarize_at_exit() -> None:
    if log := _REAL_LOGS.get(os.getpid()):
        log.summarize()


def _cause(id: str, error: PalmError) -> str:
    if isinstance(error, HandlerFailed):  # its own text counts the deliveries of one try, and not the tries
        place = f" ({error.place})" if error.place else ""
        return f"{error.server}.{error.function} raised {format_exception_line(error.kind, error.text)}{place}"
    return format_exception_line(type(error).__name__, str(error).removeprefix(f"task {id!r} "))

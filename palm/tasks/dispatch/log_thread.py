"""`LogThread`, on which a dispatcher logs failed tasks, so that a log handler that hangs does not stop other tasks."""

from __future__ import annotations

from concurrent import futures
from contextvars import copy_context
from functools import cached_property
from typing import Callable

from palm.tasks.task_log import MAX_LOGGING_S, current_simulation


class LogThread:
    def __init__(self) -> None:
        self._last: futures.Future[None] | None = None

    @cached_property
    def _executor(self) -> futures.ThreadPoolExecutor:
        # Created late, so that a simulation does not import the module of thread pools.
        return futures.ThreadPoolExecutor(1, "palm-task-log")

    def run(self, log: Callable[[], None]) -> None:
        """Call `log`, and wait for it unless the handlers are slow. Otherwise the next task could crash the process
        before the line is written.
        """
        if current_simulation() is not None:  # a thread would change the trace
            return log()
        is_behind = self._last is not None and not self._last.done()
        try:
            self._last = self._executor.submit(copy_context().run, log)
        except RuntimeError:  # the main thread has ended, so executors take no more work
            return log()
        if not is_behind:
            futures.wait([self._last], MAX_LOGGING_S)

    def close(self) -> None:
        """Wait for the lines that have yet to be written."""
        if self._last is not None:
            self._executor.shutdown()

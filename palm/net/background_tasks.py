"""Keeps track of asyncio tasks that nothing awaits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

Future = TypeVar("Future", bound=asyncio.Future[Any])


class BackgroundTasks:
    """A set of running tasks or futures. It keeps them alive, because asyncio itself holds only weak references.

    `on_error` receives the exception of each one that fails. Without it, asyncio logs the exception.
    """

    def __init__(self, on_error: Callable[[BaseException], None] | None = None) -> None:
        self._running: set[asyncio.Future[Any]] = set()
        self._on_error = on_error

    def add(self, task: Future) -> Future:
        self._running.add(task)
        task.add_done_callback(self._on_done)
        return task

    def cancel(self) -> None:
        for task in self._running:
            task.cancel()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the tasks that are running now have ended."""
        if self._running:
            await asyncio.wait(self._running, timeout=timeout_s)

    def _on_done(self, task: asyncio.Future[Any]) -> None:
        self._running.discard(task)
        if self._on_error is not None and not task.cancelled() and (error := task.exception()) is not None:
            self._on_error(error)

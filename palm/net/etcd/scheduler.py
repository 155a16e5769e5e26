"""Provides the etcd client with a clock, timers and background tasks, using asyncio."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class AsyncioTask:
    """Implements `palm.ports.host.Task`."""

    task: asyncio.Task[None]

    def cancel(self) -> None:
        self.task.cancel()

    @property
    def done(self) -> bool:
        return self.task.done()


class AsyncioScheduler:
    """A `palm.runtime.etcd.connection.Scheduler` on whichever event loop is running."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._random = random.Random()  # user code may have seeded the global generator

    def now(self) -> int:
        return time.monotonic_ns()

    def call_at(self, when: int, callback: Callable[[], None]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later((when - self.now()) / 1e9, callback)

    async def sleep(self, duration: int) -> None:
        await asyncio.sleep(duration / 1e9)

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> AsyncioTask:
        task = asyncio.create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return AsyncioTask(task)

    def event(self) -> asyncio.Event:
        return asyncio.Event()

    def random(self) -> float:
        return self._random.random()

    async def aclose(self) -> None:
        """Cancel the remaining tasks and wait for them."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

"""Provides the etcd client with a clock, timers and background tasks, using asyncio."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from palm.net.background_tasks import BackgroundTasks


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
        self._tasks = BackgroundTasks()
        self._random = random.Random()  # user code may have seeded the global generator

    def now(self) -> int:
        return time.monotonic_ns()

    def call_at(self, when: int, callback: Callable[[], None]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later((when - self.now()) / 1e9, callback)

    async def sleep(self, duration: int) -> None:
        await asyncio.sleep(duration / 1e9)

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> AsyncioTask:
        return AsyncioTask(self._tasks.add(asyncio.create_task(coroutine, name=name)))

    def event(self) -> asyncio.Event:
        return asyncio.Event()

    def random(self) -> float:
        return self._random.random()

    async def aclose(self) -> None:
        """Cancel the remaining tasks and wait for them."""
        self._tasks.cancel()
        await self._tasks.wait()

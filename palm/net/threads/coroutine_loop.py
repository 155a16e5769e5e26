"""The event loop on which a server's `async def` functions run.

Each coroutine has its own task, and the tasks start in the order in which they were submitted.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, Awaitable, Callable, Sequence

from palm.net.system import forks
from palm.ports.host import CancelItems


class CoroutineLoop:
    """A separate event loop for the user's async functions, so that a function that blocks cannot stall PALM's network
    I/O.
    """

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._batches: set[_Batch] = set()
        """The batches that have tasks. asyncio itself holds only weak references to tasks."""
        self._thread = 0
        os.register_at_fork(after_in_child=self._stop_in_child)

    def run(self) -> None:
        """Run the loop until `stop`. Call this on a dedicated thread."""
        self._thread = threading.get_ident()
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
        finally:
            if forks.is_child:
                sys.stderr.write("palm: a forked child cannot await on its parent's event loop, so it exits\n")
                forks.flush_and_exit(1)
        tasks = [task for batch in self._batches for task in batch.tasks]
        for task in tasks:
            task.cancel()
        self.loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
        self.loop.close()

    def start(
        self,
        run: Callable[[Any], Awaitable[Any]],
        items: Sequence[Any],
        report: Callable[[int, Any], None],
        flush: Callable[[], None],
        within: int | None,
    ) -> CancelItems:
        """Do as `Executor.execute_async` does, but call `report` on this loop's thread. May be called on any thread.

        `flush` is called after `report`, but only once for the coroutines that finish while others are yet to start.
        """
        batch = _Batch(run, items, report, flush, within, self._batches)
        # The caller may be handling an earlier coroutine's outcome, in a copy of that coroutine's context.
        self.loop.call_soon_threadsafe(batch.start, context=Context())

        def cancel(only: Callable[[int, Any], bool] | None = None) -> None:
            with suppress(RuntimeError):  # the loop is closed, so there is nothing to cancel
                self.loop.call_soon_threadsafe(batch.cancel, only)

        return cancel

    def stop(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)

    def _stop_in_child(self) -> None:
        """Stop this event loop in a forked child process. The child's copy of the loop shares its selector with the
        parent, and would run the parent's other tasks a second time.
        """
        if self._thread == threading.get_ident():
            self.loop.stop()
            # asyncio has no public API for this. uvloop has none at all, and runs its ready callbacks before it stops.
            getattr(self.loop, "_ready", []).clear()


class _Batch:
    """The coroutines of one call of `CoroutineLoop.start`. The batch is in the set `active` while it has tasks."""

    def __init__(
        self,
        run: Callable[[Any], Awaitable[Any]],
        items: Sequence[Any],
        report: Callable[[int, Any], None],
        flush: Callable[[], None],
        within: int | None,
        active: set[_Batch],
    ) -> None:
        self.tasks: dict[asyncio.Task[None], int] = {}
        """The tasks that may be unfinished, each with the index of its item."""
        self._run = run if within is None else partial(_run_within, run, within)
        self._items = items
        self._unstarted = set(range(len(items)))
        self._report = report
        self._flush = flush
        self._active = active

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self.tasks = {loop.create_task(self._run_item(index)): index for index in range(len(self._items))}
        self._active.add(self)
        loop.call_soon(self._on_started)

    def cancel(self, only: Callable[[int, Any], bool] | None) -> None:
        for task, index in self.tasks.items():
            if only is None or only(index, task) and not task.cancelling():
                task.cancel()

    def _on_started(self) -> None:
        """Watch the tasks that have not finished in their first step. A done callback costs as much as a step."""
        self._flush()
        self.tasks = {task: index for task, index in self.tasks.items() if not task.done() or index in self._unstarted}
        for task in self.tasks:
            task.add_done_callback(self._on_task_done)
        if not self.tasks:
            self._active.remove(self)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        index = self.tasks.pop(task)
        if index in self._unstarted:  # the task was cancelled first
            self._unstarted.remove(index)
            self._report(index, None)
            self._flush()
        if not self.tasks:
            self._active.remove(self)

    async def _run_item(self, index: int) -> None:
        self._unstarted.remove(index)
        self._report(index, await self._run(self._items[index]))
        if not self._unstarted:
            self._flush()


async def _run_within(run: Callable[[Any], Awaitable[Any]], within: int, item: Any) -> Any:
    async with asyncio.timeout(within / 1e9):
        return await run(item)

"""The event loop on which a server's `async def` functions run.

Creating a task costs more than all the rest of a short coroutine's handling, so the coroutines of a batch share one
task for as long as each finishes without waiting. The first coroutine that waits, or that keeps or changes the task,
is the last to use it, and each remaining coroutine gets a new one. Every coroutine has its own context variables and
task name. Tasks are not shared if the loop has a task factory, which may set up state for each task, as Sentry's does.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import threading
import types
import weakref
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from itertools import count
from typing import Any, Awaitable, Callable, Generator, Sequence

from palm.net.system import forks

_TASK_NAMES = map("palm-{}".format, count(1))


class CoroutineLoop:
    """A separate event loop for the user's async functions, so that a function that blocks cannot stall PALM's network
    I/O.
    """

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._batches: set[_Batch] = set()
        """The batches that have tasks. asyncio itself holds only weak references to tasks."""
        self._thread = 0
        os.register_at_fork(after_in_child=self._stop_in_child)

    def run(self) -> None:
        """Run the loop until `stop`. Call this on a dedicated thread."""
        self._thread = threading.get_ident()
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            if forks.is_child:
                sys.stderr.write("palm: a forked child cannot await on its parent's event loop, so it exits\n")
                forks.flush_and_exit(1)
        tasks = [task for batch in self._batches for task in batch.tasks]
        for task in tasks:
            task.cancel()
        self._loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
        self._loop.close()

    def start(
        self,
        run: Callable[[Any], Awaitable[Any]],
        items: Sequence[Any],
        report: Callable[[int, Any], None],
        within: int | None,
    ) -> Callable[[], None]:
        """Do as `Executor.execute_async` does, but call `report` on this loop's thread. May be called on any thread."""
        batch = _Batch(run, items, report, within, self._batches)
        # The caller may be handling an earlier coroutine's outcome, in a copy of that coroutine's context.
        self._loop.call_soon_threadsafe(batch.start, range(len(items)), context=Context())

        def cancel() -> None:
            with suppress(RuntimeError):  # the loop is closed, so there is nothing to cancel
                self._loop.call_soon_threadsafe(batch.cancel)

        return cancel

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)

    def _stop_in_child(self) -> None:
        """Stop this event loop in a forked child process. The child's copy of the loop shares its selector with the
        parent, and would run the parent's other tasks a second time.
        """
        if self._thread == threading.get_ident():
            self._loop.stop()
            self._loop._ready.clear()  # type: ignore[attr-defined]  # asyncio has no public API for this


class _Batch:
    """The coroutines of one call of `CoroutineLoop.start`. The batch is in the set `active` while it has tasks."""

    def __init__(
        self,
        run: Callable[[Any], Awaitable[Any]],
        items: Sequence[Any],
        report: Callable[[int, Any], None],
        within: int | None,
        active: set[_Batch],
    ) -> None:
        self.tasks: dict[asyncio.Task[None], range] = {}
        """The unfinished tasks, each with the indices of the items that it has not started."""
        self._run = run if within is None else partial(_run_within, run, within)
        self._items = items
        self._report = report
        self._active = active

    def start(self, indices: range) -> None:
        """Start one task for these items."""
        task = asyncio.create_task(self._run_items(indices))
        task.add_done_callback(self._on_task_done)
        self.tasks.setdefault(task, indices)  # an eager task has already started
        self._active.add(self)

    def cancel(self) -> None:
        for task in self.tasks:
            task.cancel()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        for index in self.tasks.pop(task):  # the task was cancelled before it started
            self._report(index, None)
        if not self.tasks:
            self._active.remove(self)

    async def _run_items(self, indices: range) -> None:
        task = asyncio.current_task()
        assert task is not None, "this coroutine runs in a task"
        self.tasks[task] = range(0)
        if len(indices) == 1:
            self._report(indices[0], await self._run(self._items[indices[0]]))
            return
        if task.get_loop().get_task_factory() is not None:
            self._start_each(indices)
            return
        untouched = _traces_on(task)
        for index in indices:
            task.set_name(next(_TASK_NAMES))
            context, steps = copy_context(), self._run(self._items[index]).__await__()
            try:
                future = context.run(steps.send, None)
            except StopIteration as end:
                self._report(index, end.value)
                if _traces_on(task) != untouched:
                    self._start_each(range(index + 1, indices.stop))
                    return
            else:
                self._start_each(range(index + 1, indices.stop))
                self._report(index, await _resume(steps, future, context))
                return

    def _start_each(self, indices: range) -> None:
        for index in indices:
            self.start(range(index, index + 1))


async def _run_within(run: Callable[[Any], Awaitable[Any]], within: int, item: Any) -> Any:
    async with asyncio.timeout(within / 1e9):
        return await run(item)


def _traces_on(task: asyncio.Task[None]) -> tuple[int, int, int, int]:
    """Return a value that changes if user code cancels the task, adds an attribute or a done callback to it, or keeps a
    reference to it, for example as the key of per-task state.
    """
    return task.cancelling(), len(gc.get_referents(task)), sys.getrefcount(task), weakref.getweakrefcount(task)


@types.coroutine
def _resume(steps: Generator[Any, Any, Any], future: Any, context: Context) -> Generator[Any, Any, Any]:
    """Await the rest of a coroutine that is waiting for `future`, and run each of its steps in `context`."""
    while True:
        try:
            step = partial(steps.send, (yield future))
        except BaseException as error:  # passed on to the coroutine
            step = partial(steps.throw, error)
        try:
            future = context.run(step)
        except StopIteration as end:
            return end.value

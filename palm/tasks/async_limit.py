"""The default limit on the tasks of an `async def` function, and the waits that exempt a task from it."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Iterator, cast

from palm.runtime.user_code.envelope import CURRENT

if TYPE_CHECKING:
    from palm.runtime.user_code.queues.invocation import Invocation

MAX_ASYNC_TASKS = 100
"""How many tasks of a function without `concurrency` a worker runs at once. More would time out on most connection
pools.
"""


@contextmanager
def awaiting_task(route: str) -> Iterator[None]:
    """Do not count the current task, if there is one, while it waits for a task with this route.

    That task may need its place, and would otherwise never start.
    """
    work = CURRENT.get()
    if work is None or not (work.awaits and work.batch.header.is_claimed_task) or work.together:
        yield
        return
    invocation = cast("Invocation", work.invocation)  # as for every coroutine without `batch`
    invocation.report_task_wait(work.index, route, 1)
    try:
        yield
    finally:
        invocation.report_task_wait(work.index, route, -1)


def limit_message(function: str) -> str:
    return (
        f"{function} is at the limit of {MAX_ASYNC_TASKS} tasks at once in a worker, which applies to an async def "
        "function without `concurrency`: set that option, or add workers"
    )

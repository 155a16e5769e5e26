"""Delays the `JobCancelled` of a nested call that was asked to stop, if it is raised inside an `asyncio.TaskGroup`.

At its first exception, a group cancels its other tasks and its own body. They have not agreed to stop, and may be
between two effects.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any
from weakref import WeakKeyDictionary

from palm.messaging.origin import CANCELLATION_POLL_S
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.python_internals import (
    TaskRef,
    awaited_by,
    groups_of,
    is_exiting,
    is_running,
    members_of,
    none_on_error,
)
from palm.server.call_limits import FINISH_NS

log = logging.getLogger("palm.server")

MAX_IDLE_DELAY_NS = FINISH_NS
"""The other tasks may need the delayed one, as when it holds a semaphore. They get as long as after a timeout."""

MAX_DELAY_S = 60
"""The limit while the function has a nested call in progress. This is the default timeout of a call."""

_DELAYED: WeakKeyDictionary[Any, tuple[set[Any], asyncio.Lock]] = WeakKeyDictionary()
"""By the task with the outermost group: the tasks whose exception is delayed, and the lock that they take in turn."""


async def let_groups_finish(outermost: TaskRef, task: TaskRef, work: Work) -> None:
    """Wait until the work under the task `outermost` has ended, except for that of the calling task.

    In a thread, this blocks instead, and `task` is the one that waits for the thread.
    """
    parent, is_on_loop = outermost(), asyncio._get_running_loop() is not None
    if parent is None or parent.done():
        return
    if is_on_loop:  # the groups of a task are visible only while it waits
        await asyncio.create_task(_wait_for_turn(parent, asyncio.current_task(), work))
    else:
        asyncio.run_coroutine_threadsafe(_wait_for_turn(parent, task(), work), parent.get_loop()).result()


async def _wait_for_turn(parent: Any, task: Any, work: Work) -> None:
    calls, idle_limit = work.calls_of(work.index), work.now() + MAX_IDLE_DELAY_NS
    delayed, turn = _DELAYED.setdefault(parent, (set(), asyncio.Lock()))
    delayed.add(task)
    try:
        async with asyncio.timeout(MAX_DELAY_S), turn:
            # The previous exception must reach its group first, or it would cancel this task's clean-up.
            await asyncio.sleep(CANCELLATION_POLL_S)
            while not _waits_only_for(parent, delayed):
                if work.now() >= idle_limit and not calls.is_in_progress():
                    raise TimeoutError
                await asyncio.sleep(CANCELLATION_POLL_S)
    except TimeoutError:
        calls.gave_up_at = calls.gave_up_at or work.now()  # a second exception would cancel this task's clean-up
        log.warning("raising JobCancelled in a TaskGroup whose other tasks have not finished, so they are cancelled")
    finally:
        delayed.discard(task)


@none_on_error()
def _waits_only_for(task: Any, delayed: set[Any]) -> bool | None:
    if not is_running(task):
        return True
    groups = groups_of(task)
    awaited = [] if task in delayed else awaited_by(task)
    is_waiting = task in delayed or bool(awaited) or any(map(is_exiting, groups))
    members = [member for group in groups for member in members_of(group)]
    return is_waiting and all(_waits_only_for(other, delayed) for other in awaited + members)

"""Calls a user's method that does not handle a message: a lifecycle hook or a health check.

Functions that handle messages are called by `palm.runtime.user_code.runner` instead.
"""

from __future__ import annotations

import inspect
from typing import Any, Callable

from palm.ports.host import Executor
from palm.runtime.logs.ring import RING, LogRing, restore_logging
from palm.runtime.user_code.envelope import CURRENT


def call_method(
    executor: Executor,
    method: Callable[..., Any],
    arguments: tuple[Any, ...],
    ring: LogRing | None,
    describe: Callable[[object, BaseException | None], str],
    done: Callable[[str], None],
    on_begin: Callable[[], None] = lambda: None,
) -> Callable[[], None]:
    """Call `method` on the thread or event loop of the server's functions, after the calls that are queued there.

    Args:
        describe: Takes the method's return value and exception, and returns the text that is passed to `done`.
        on_begin: Called just before the method. Like `describe`, it runs on the same thread as the method.

    Returns:
        A function that cancels the call if `method` is async, and otherwise does nothing.
    """

    def begin() -> None:
        CURRENT.set(None)  # otherwise the method's calls would inherit the deadline of the thread's last message
        RING.set(ring)
        on_begin()

    def run(_: None) -> str:
        begin()
        try:
            is_interruptible = True  # see `signal_guard`
            result = method(*arguments)
        except (Exception, SystemExit) as error:  # reported through `done`
            is_interruptible = False
            return describe(None, error)
        is_interruptible = False  # noqa: F841  # read from the stack
        restore_logging()
        return describe(result, None)

    async def run_async(_: None) -> str:
        begin()
        try:
            result = await method(*arguments)
        except BaseException as error:  # the executor needs an outcome even for CancelledError
            return describe(None, error)
        restore_logging()
        return describe(result, None)

    if inspect.iscoroutinefunction(method):
        return executor.execute_async(run_async, [None], lambda _, text: done(text or ""))
    executor.execute("_hook", run, [None], lambda texts: done(texts[0]))
    return lambda: None

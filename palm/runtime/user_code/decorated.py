"""Detects an `async def` function that is wrapped by a synchronous decorator, such as one for timing or logging, so
that its result is still awaited.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from functools import wraps
from typing import Any

_RUNS_A_LOOP = re.compile(r"(?:^|_)(?:run|sync|syncify)(?:_|$)")
"""Matches the names of functions that run a coroutine to completion, such as `asyncio.run`, `run_until_complete` and
`async_to_sync`.
"""


def keep_async(function: Callable[..., Any]) -> Callable[..., Any]:
    """If `function` is a synchronous wrapper around an `async def` function, return an async version of it. Any other
    function is returned unchanged.

    A wrapper that runs the coroutine to completion itself, for example with `asyncio.run`, is also returned unchanged.
    Such a wrapper is meant to be synchronous, and would fail if it were called on an event loop.
    """
    if _is_async(function):
        return function
    inner = inspect.unwrap(function, stop=lambda wrapper: _is_async(wrapper) or _runs_a_loop(wrapper))
    if inspect.isasyncgenfunction(inner):

        @wraps(function)
        async def results(*arguments: Any, **keywords: Any) -> AsyncIterator[Any]:
            async with aclosing(function(*arguments, **keywords)) as values:
                async for value in values:
                    yield value

        return results
    if inspect.iscoroutinefunction(inner):

        @wraps(function)
        async def result(*arguments: Any, **keywords: Any) -> Any:
            value = function(*arguments, **keywords)
            return await value if inspect.isawaitable(value) else value  # the wrapper may skip the coroutine

        return result
    return function


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def _runs_a_loop(wrapper: object) -> bool:
    code = getattr(wrapper, "__code__", None)
    return code is not None and any(map(_RUNS_A_LOOP.search, code.co_names + code.co_freevars))

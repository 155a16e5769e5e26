"""Detects an `async def` function that is wrapped by a synchronous decorator, such as one for timing or logging, so
that its result is still awaited.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, suppress
from functools import update_wrapper, wraps
from typing import Any

from palm.runtime.user_code.declarations.options import (
    DEFAULT_OPTIONS,
    is_async_def,
    mark_rpc,
    merge_options,
    options_of,
)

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
    if is_async_def(function):
        return function
    inner = inspect.unwrap(function, stop=lambda wrapper: is_async_def(wrapper) or runs_a_loop(wrapper))
    if inspect.isasyncgenfunction(inner):

        @wraps(function)
        async def results(*arguments: Any, **keywords: Any) -> AsyncIterator[Any]:
            async with aclosing(function(*arguments, **keywords)) as values:
                async for value in values:
                    yield value
                    del value  # it may be a view of a buffer that the generator is about to close or resize

        return results
    if inspect.iscoroutinefunction(inner):

        @wraps(function)
        async def result(*arguments: Any, **keywords: Any) -> Any:
            value = function(*arguments, **keywords)
            return await value if inspect.isawaitable(value) else value  # the wrapper may skip the coroutine

        return result
    return function


def restore_wrapped(server_class: type) -> None:
    """Repair the methods of `server_class` whose decorator does not use `functools.wraps`, by copying the wrapped
    method's metadata to the wrapper.

    A method is repaired only if its wrapper hides that the original method is `async def` or uses `@palm.rpc`. Other
    methods whose decorator lacks `functools.wraps` are left unchanged. Those methods take and return bytes, because
    their wrappers hide their type hints.
    """
    for name, wrapper in vars(server_class).items():
        if not inspect.isfunction(wrapper) or wrapper.__name__ == name or runs_a_loop(wrapper):
            continue
        for cell in wrapper.__closure__ or ():
            with suppress(ValueError):  # the cell is empty
                inner = cell.cell_contents
                if not inspect.isfunction(inner) or inner.__qualname__ != f"{server_class.__qualname__}.{name}":
                    continue
                if options_of(inner).rpc or is_async_def(inner) and not is_async_def(wrapper):
                    outer = options_of(wrapper)
                    update_wrapper(wrapper, inner, updated=("__dict__",) if outer is DEFAULT_OPTIONS else ())
                    if outer is not DEFAULT_OPTIONS:
                        merge_options(wrapper, options_of(inner), dict(outer.keywords))
                    if outer.rpc:
                        mark_rpc(wrapper)


def runs_a_loop(wrapper: object) -> bool:
    code = getattr(wrapper, "__code__", None)
    return code is not None and any(map(_RUNS_A_LOOP.search, code.co_names + code.co_freevars))

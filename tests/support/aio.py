"""Helpers for tests that are coroutines. Each test runs on its own event loop."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, ParamSpec

P = ParamSpec("P")


def in_loop(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Run the test on a new event loop; it must leave no task behind."""

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        async def alone() -> None:
            await test(*args, **kwargs)
            others = asyncio.all_tasks() - {asyncio.current_task()}
            # Tasks that were just cancelled, including grpc's own, need a few loop iterations to end.
            left = (await asyncio.wait(others, timeout=30))[1] if others else set()
            assert not left, f"tasks were left behind: {left}"

        asyncio.run(alone())

    return run


async def until(condition: Callable[[], Awaitable[bool]], within_s: float, every_s: float = 0.05) -> None:
    """Poll until `condition` holds, and fail after `within_s`."""
    async with asyncio.timeout(within_s):
        while not await condition():
            await asyncio.sleep(every_s)

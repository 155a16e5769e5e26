"""The executor runs work on threads whose death it reports."""

from __future__ import annotations

import asyncio
from threading import get_ident
from time import sleep
from typing import Any, Callable

import pytest

from palm.net.threads.executor import ThreadExecutor


def _interrupted(item: object) -> object:
    raise KeyboardInterrupt


async def _interrupted_later(item: object) -> object:
    raise KeyboardInterrupt


@pytest.mark.parametrize("way", ["execute", "execute_in_threads", "execute_async"])
def test_thread_killed_by_user_code_is_reported_to_the_loop(way: str) -> None:
    """An exception that PALM does not catch (KeyboardInterrupt) ends the thread and reaches the loop's exception
    handler.
    """

    async def main() -> dict[str, Any]:
        loop = asyncio.get_running_loop()
        reported: asyncio.Future[dict[str, Any]] = loop.create_future()
        loop.set_exception_handler(lambda loop, context: reported.set_result(context))
        executor = ThreadExecutor(loop, "letters")
        match way:
            case "execute":
                executor.execute("f", _interrupted, [1], lambda outcomes: None)
            case "execute_in_threads":
                executor.execute_in_threads(_interrupted, [1], lambda index, outcome: None)
            case _:
                executor.execute_async(_interrupted_later, [1], lambda index, outcome: None)
        return await asyncio.wait_for(reported, 20)

    assert "palm-letters" in str(asyncio.run(main())["exception"])


async def _threads_of(executor: ThreadExecutor, run: Callable[[int], object], items: int) -> tuple[list[int], int]:
    """Run `items` items. Return the thread of each, in order, and the number of loop iterations meanwhile."""
    ended: list[Any] = []
    over = asyncio.Event()

    def done(outcomes: list[Any]) -> None:
        ended.extend(outcomes)
        if len(ended) == items:
            over.set()

    def one(item: int) -> tuple[int, int]:
        run(item)
        return item, get_ident()

    executor.execute("f", one, range(items), done)
    turns = 0
    while not over.is_set():
        turns += 1
        await asyncio.sleep(0)
    assert [item for item, _ in ended] == list(range(items))
    return [thread for _, thread in ended], turns


@pytest.mark.parametrize("items", [1, 3])
def test_busy_clock_advances_only_while_items_run(items: int) -> None:
    async def main() -> None:
        executor = ThreadExecutor(asyncio.get_running_loop(), "letters")
        readings: list[int] = []
        await _threads_of(executor, lambda item: (sleep(0.002), readings.append(executor.busy_ns())), items)
        assert await executor.aclose(20)
        stopped_at = executor.busy_ns()
        assert stopped_at >= readings[-1] >= items * 2_000_000
        assert executor.busy_ns() == stopped_at

    asyncio.run(main())


def test_quick_work_stays_on_the_worker_thread_while_coroutines_wait() -> None:
    async def main() -> set[int]:
        executor = ThreadExecutor(asyncio.get_running_loop(), "letters")
        cancel = executor.execute_async(asyncio.sleep, [60], lambda index, outcome: None)
        threads = {thread for _ in range(5) for thread in (await _threads_of(executor, abs, 300))[0]}
        cancel()
        return threads

    [thread] = asyncio.run(main())
    assert thread != get_ident()


def test_endless_outcomes_do_not_starve_the_loop() -> None:
    """Outcomes that arrive during processing wait for the next iteration, so heartbeats can go out in between."""

    async def main() -> int:
        executor, left, turns = ThreadExecutor(asyncio.get_running_loop(), "letters"), 100, 0

        def bring_another() -> None:
            nonlocal left
            left -= 1
            if left:
                executor._call_on_loop(bring_another)

        executor._call_on_loop(bring_another)
        while left:
            turns += 1
            await asyncio.sleep(0)
        return turns

    assert asyncio.run(main()) >= 50

"""The executor runs quick work on the event loop without starving it, and other work on threads whose death it
reports.
"""

from __future__ import annotations

import asyncio
from itertools import count
from threading import get_ident
from time import sleep
from typing import Any, Callable

import pytest

from palm.net.threads.executor import INLINE_BUDGET_NS, ThreadExecutor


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


async def _run_until_classified_as_quick(executor: ThreadExecutor) -> None:
    """Run work until the executor classifies it as quick. A few hundred items suffice unless the CPU is contended."""
    for _ in range(50):
        threads, _ = await _threads_of(executor, abs, 300)
        if set(threads) == {get_ident()}:
            return
    raise AssertionError("quick work never ran on the loop")


def test_quick_work_runs_on_the_loop_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """All work classified as quick runs on the loop, even in a burst. Timers and sockets are served between slices."""
    clock_ns = count(step=INLINE_BUDGET_NS // 10)
    # On a virtual machine, steal time counts as this thread's CPU time.
    monkeypatch.setattr("palm.net.threads.executor.thread_time_ns", lambda: 0)

    async def main() -> tuple[list[int], int]:
        executor = ThreadExecutor(asyncio.get_running_loop(), "letters")
        await _run_until_classified_as_quick(executor)
        monkeypatch.setattr("palm.net.threads.executor.perf_counter_ns", lambda: next(clock_ns))
        return await _threads_of(executor, abs, 20_000)

    threads, turns = asyncio.run(main())
    assert set(threads) == {get_ident()} and turns >= 5


def test_batch_is_not_split_by_preemption_before_its_first_item(monkeypatch: pytest.MonkeyPatch) -> None:
    """Results that finish together share a frame. Time lost before the first item is not charged to the items."""
    clock_ns = 0

    def taken_away() -> int:
        nonlocal clock_ns
        clock_ns += 10_000_000
        return 0

    async def main() -> list[int]:
        executor, pieces = ThreadExecutor(asyncio.get_running_loop(), "letters"), []
        await _run_until_classified_as_quick(executor)
        monkeypatch.setattr("palm.net.threads.executor.perf_counter_ns", lambda: clock_ns)
        monkeypatch.setattr("palm.net.threads.executor.thread_time_ns", taken_away)
        executor.execute("f", abs, range(512), lambda outcomes: pieces.append(len(outcomes)))
        return pieces

    assert asyncio.run(main()) == [512]


def test_preempted_work_is_not_classified_as_slow() -> None:
    """A busy machine can pause a process for longer than a quick item may take, which says nothing about the work."""

    async def main() -> list[int]:
        executor = ThreadExecutor(asyncio.get_running_loop(), "letters")
        await _run_until_classified_as_quick(executor)
        for _ in range(5):
            await _threads_of(executor, lambda item: sleep(0.021), 1)
        return (await _threads_of(executor, abs, 300))[0]

    assert set(asyncio.run(main())) == {get_ident()}


def test_slow_work_moves_back_to_the_thread() -> None:
    """After a few items that would block the loop for too long, that function never runs on the loop again."""

    async def main() -> list[int]:
        executor = ThreadExecutor(asyncio.get_running_loop(), "letters")
        await _run_until_classified_as_quick(executor)
        for _ in range(3):
            await _threads_of(executor, lambda item: sum(range(10_000_000)), 1)
        return (await _threads_of(executor, abs, 20_000))[0]

    assert get_ident() not in asyncio.run(main())


def test_quick_work_does_not_wait_for_pending_coroutines() -> None:

    async def main() -> list[int]:
        executor = ThreadExecutor(asyncio.get_running_loop(), "letters")
        await _run_until_classified_as_quick(executor)
        cancel = executor.execute_async(asyncio.sleep, [60], lambda index, outcome: None)
        threads, _ = await asyncio.wait_for(_threads_of(executor, abs, 300), 20)
        cancel()
        return threads

    assert set(asyncio.run(main())) == {get_ident()}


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


def test_worker_thread_continues_after_a_chunk_that_stops_early() -> None:
    async def main() -> list[int]:
        executor, ended = ThreadExecutor(asyncio.get_running_loop(), "letters"), []
        executor.mark_blocking("f")
        executor.execute("f", _interrupted, range(700), ended.extend, lambda items: list(items[:99]))
        assert await executor.aclose(20)
        return ended

    assert asyncio.run(main()) == list(range(700))

"""asyncio in simulated time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import pytest

from palm.errors import HarnessError
from palm.sim.kernel import NANOSECONDS
from palm.sim.world import World

S = NANOSECONDS


def run_simulated(body: Callable[[], Awaitable[Any]]) -> tuple[Any, float]:
    """Run an async handler in a simulated process, and return its outcome and simulated duration."""
    host = World(7).host("one")
    outcomes: list[tuple[Any, float]] = []

    async def run(_: None) -> Any:
        return await body()

    host.executor("e").execute_async(run, [None], lambda _, outcome: outcomes.append((outcome, host.now() / S)))
    host.kernel.run()
    (outcome,) = outcomes
    return outcome


async def after(delay: float, value: Any) -> Any:
    await asyncio.sleep(delay)
    return value


def test_sleep_takes_exact_simulated_time() -> None:
    """Ten tenths make one second, and an hour takes no real time."""

    async def tenths() -> None:
        for _ in range(10):
            await asyncio.sleep(0.1)

    began = time.monotonic()
    assert run_simulated(tenths) == (None, 1.0)
    assert run_simulated(lambda: asyncio.sleep(3600, "slept")) == ("slept", 3600.0)
    assert time.monotonic() - began < 3600


def test_gather_waits_for_the_slowest() -> None:
    """Results are in argument order."""
    body = lambda: asyncio.gather(after(3, "a"), after(1, "b"), after(2, "c"))  # noqa: E731
    assert run_simulated(body) == (["a", "b", "c"], 3.0)


def test_wait_for_and_timeout_cancel_exactly_on_time() -> None:

    async def late() -> list[str]:
        seen = []
        try:
            await asyncio.wait_for(after(10, "late"), 1.5)
        except TimeoutError:
            seen.append(f"wait_for at {asyncio.get_running_loop().time()}")
        try:
            async with asyncio.timeout(2):
                await asyncio.Event().wait()
        except TimeoutError:
            seen.append(f"timeout at {time.monotonic()}")
        return seen

    assert run_simulated(late) == (["wait_for at 1.5", "timeout at 3.5"], 3.5)


def test_queues_locks_and_task_groups_work() -> None:
    """A producer feeds two workers that share a lock."""

    async def body() -> list[tuple[int, float]]:
        queue: asyncio.Queue[int] = asyncio.Queue(maxsize=2)
        lock, seen = asyncio.Lock(), list[tuple[int, float]]()

        async def work() -> None:
            while (item := await queue.get()) >= 0:
                async with lock:
                    await asyncio.sleep(1)
                    seen.append((item, time.monotonic()))

        async with asyncio.TaskGroup() as group:
            group.create_task(work())
            group.create_task(work())
            for item in (1, 2, 3, -1, -1):
                await queue.put(item)
        return seen

    assert run_simulated(body) == ([(1, 1.0), (2, 2.0), (3, 3.0)], 3.0)


def test_task_names_are_the_same_in_every_run() -> None:
    """asyncio's own counter would continue across runs."""

    async def names() -> list[str]:
        task, named = asyncio.create_task(after(0, None)), asyncio.create_task(after(0, None), name="mine")
        await asyncio.gather(task, named)
        return [task.get_name(), named.get_name()]

    assert run_simulated(names) == run_simulated(names) == (["Task-2", "mine"], 0.0)


def test_task_cancellation_works_as_in_asyncio() -> None:
    """`CancelledError` is raised at the await, and `finally` blocks can still await."""

    async def body() -> list[str]:
        seen = []

        async def victim() -> None:
            try:
                await asyncio.sleep(100)
            finally:
                await asyncio.sleep(1)
                seen.append("cleaned up")

        task = asyncio.create_task(victim())
        await asyncio.sleep(1)
        task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            seen.append("cancelled")
        return seen

    assert run_simulated(body) == (["cleaned up", "cancelled"], 2.0)


def test_handler_can_iterate_an_async_generator() -> None:

    async def numbers():  # type: ignore[no-untyped-def]
        for number in range(3):
            await asyncio.sleep(1)
            yield number

    async def body() -> list[int]:
        return [number async for number in numbers()]

    assert run_simulated(body) == ([0, 1, 2], 3.0)


def test_blocking_code_in_a_thread_runs_concurrently_with_the_loop() -> None:
    """Several threads take the time of the slowest. Exceptions and context variables propagate."""
    name = ContextVar("name", default="")

    def block(seconds: float) -> str:
        time.sleep(seconds)
        return f"{name.get()} {10 // int(seconds)} at {time.monotonic()}"

    async def body() -> list[str | BaseException]:
        name.set("mine")
        loop = asyncio.get_running_loop()
        calls = (asyncio.to_thread(block, 3), asyncio.to_thread(block, 0), loop.run_in_executor(None, block, 2))
        return await asyncio.gather(*calls, return_exceptions=True)

    (three, zero, two), took = run_simulated(body)
    assert (three, two, took) == ("mine 3 at 3.0", " 5 at 2.0", 3.0) and isinstance(zero, ZeroDivisionError)


def test_thread_dies_with_its_process() -> None:
    """Nothing after its current sleep runs."""
    host = World(7).host("one")
    seen: list[str] = []

    def block() -> None:
        try:
            time.sleep(10)
            seen.append("it lives on")
        finally:
            seen.append("over")

    async def run(_: None) -> None:
        await asyncio.to_thread(block)

    host.executor("e").execute_async(run, [None], lambda _, outcome: seen.append("an outcome"))
    host.kernel.call_at(S, host.crash)
    host.kernel.run()
    assert seen == []


@pytest.mark.parametrize(
    ("attempt", "advice"),
    [
        (lambda: asyncio.open_connection("127.0.0.1", 9), "behind a server of its own"),
        (lambda: asyncio.create_subprocess_exec("true"), "behind a server of its own"),
        (lambda: asyncio.get_running_loop().create_server(asyncio.Protocol), "behind a server of its own"),
    ],
)
def test_sockets_and_subprocesses_are_refused_with_advice(attempt: Callable[[], Awaitable[Any]], advice: str) -> None:

    async def body() -> str:
        try:
            await attempt()
        except HarnessError as error:
            return str(error)
        return "nothing was raised"

    assert advice in run_simulated(body)[0]


def test_blocking_sleep_in_an_async_handler_is_refused() -> None:
    """It would block the whole process, as it does in production."""

    async def body() -> str:
        try:
            time.sleep(1)
        except HarnessError as error:
            return str(error)
        return "nothing was raised"

    assert "await asyncio.sleep" in run_simulated(body)[0]


def test_crash_leaves_coroutines_suspended() -> None:
    """Their `finally` blocks do not run, and no outcome is delivered."""
    host = World(7).host("one")
    seen: list[str] = []

    async def run(item: int) -> None:
        try:
            await asyncio.sleep(10)
        finally:
            seen.append("finally")
            await asyncio.sleep(1)
            seen.append("after a wait")

    host.executor("e").execute_async(run, [1, 2], lambda index, outcome: seen.append("done"))
    host.kernel.call_at(S, host.crash)
    host.kernel.run()
    assert seen == []


def test_frozen_process_freezes_its_coroutines() -> None:
    """They continue when it thaws."""
    host = World(7).host("one")
    done: list[float] = []

    async def run(item: int) -> float:
        await asyncio.sleep(1)
        return time.monotonic()

    host.executor("e").execute_async(run, [1], lambda index, outcome: done.append(outcome))
    host.kernel.call_at(S // 2, host.freeze)
    host.kernel.call_at(5 * S, host.thaw)
    host.kernel.run()
    assert done == [5.0]


def test_simulator_can_run_inside_a_real_loop() -> None:
    """The real loop is restored as the running loop after each simulated callback."""

    async def real() -> tuple[Any, float]:
        outcome = run_simulated(lambda: asyncio.sleep(5, "simulated"))
        await asyncio.sleep(0)
        return outcome

    assert asyncio.run(real()) == ("simulated", 5.0)

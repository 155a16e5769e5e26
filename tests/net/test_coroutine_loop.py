"""Each coroutine has its own task, context and time limit."""

from __future__ import annotations

import asyncio
import threading
from contextvars import ContextVar

import pytest

from palm.net.threads.executor import ThreadExecutor

MARK = ContextVar("mark", default=None)


def outcomes_of(run, count: int, within: int | None = None, task_factory=None, on_done=lambda: None) -> list:
    async def main():
        executor, outcomes, over = ThreadExecutor(asyncio.get_running_loop(), "test"), {}, asyncio.Event()
        reported = []

        async def configure(_):
            asyncio.get_running_loop().set_task_factory(task_factory)

        def done(index, outcome):
            on_done()
            reported.append(index)
            outcomes[index] = outcome
            if len(outcomes) == count:
                over.set()

        configured = asyncio.Event()
        executor.execute_async(configure, [None], lambda *_: configured.set())
        await configured.wait()
        executor.execute_async(run, range(count), done, within)
        await over.wait()
        assert await executor.aclose(60)
        assert sorted(reported) == list(range(count))
        return [outcomes[index] for index in range(count)]

    return asyncio.run(main())


def test_each_coroutine_has_its_own_task() -> None:
    async def run(index):
        return asyncio.current_task()

    assert len(set(outcomes_of(run, 50))) == 50


def test_context_variables_survive_a_wait_and_do_not_leak() -> None:
    async def run(index):
        before = MARK.get()
        MARK.set(index)
        if index >= 2:
            await asyncio.sleep(0)
        return before, MARK.get()

    assert outcomes_of(run, 5) == [(None, index) for index in range(5)]


def test_coroutines_after_one_that_waits_run_concurrently() -> None:
    barrier = asyncio.Barrier(3)

    async def run(index):
        return index and await barrier.wait() + 1

    assert sorted(outcomes_of(run, 4)) == [0, 1, 2, 3]


def test_timeout_and_task_group_cancel_only_their_own_coroutine() -> None:
    async def fail():
        raise ValueError(MARK.get())

    async def run(index):
        MARK.set(index)
        try:
            if index % 3 == 1:
                async with asyncio.timeout(0):
                    await asyncio.Future()
            elif index % 3 == 2:
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
                    await asyncio.Future()
        except TimeoutError:
            return "timed out"
        except ExceptionGroup as error:
            return error.exceptions[0].args
        return "done"

    assert outcomes_of(run, 4) == ["done", "timed out", (2,), "done"]
    assert outcomes_of(lambda index: run(2 * index), 3) == ["done", (2,), "timed out"]


def test_coroutine_that_cancels_its_task_and_returns_keeps_its_outcome() -> None:
    async def run(index):
        asyncio.current_task().cancel()
        return index

    assert outcomes_of(run, 3) == [0, 1, 2]


def test_coroutines_cancelled_before_they_start_get_none() -> None:
    async def run(index):
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        return index

    assert outcomes_of(run, 3) == [0, None, None]


def test_outcome_is_delivered_while_a_later_coroutine_blocks_the_loop() -> None:
    delivered = threading.Event()

    async def run(index):
        return index and delivered.wait(60)

    assert outcomes_of(run, 2, on_done=delivered.set) == [0, True]


def test_time_limit_applies_to_each_coroutine() -> None:
    async def run(index):
        try:
            return index and await asyncio.Future()
        except asyncio.CancelledError:
            return "cancelled"

    assert outcomes_of(run, 3, within=1_000) == [0, "cancelled", "cancelled"]


def test_task_factory_isolates_each_coroutine() -> None:
    def isolate(loop, coroutine, **options):
        async def isolated():
            MARK.set([])
            return await coroutine

        return asyncio.Task(isolated(), loop=loop, **options)

    async def run(index):
        MARK.get().append(index)
        return MARK.get()

    assert outcomes_of(run, 3, task_factory=isolate) == [[0], [1], [2]]


@pytest.mark.skipif(not hasattr(asyncio, "eager_task_factory"), reason="needs Python 3.12")
def test_eager_tasks_report_each_outcome_once() -> None:
    async def run(index):
        for _ in range(5 * index):
            await asyncio.sleep(0)
        return index

    assert outcomes_of(run, 4, task_factory=asyncio.eager_task_factory) == [0, 1, 2, 3]


def test_coroutine_started_by_the_end_of_another_does_not_inherit_its_context() -> None:
    """This is how a function with `concurrency` starts the next waiting message."""

    async def run(name):
        before = MARK.get()
        MARK.set(name)
        return before

    async def main():
        loop = asyncio.get_running_loop()
        executor, second = ThreadExecutor(loop, "test"), loop.create_future()

        def start_second(*_):
            executor.execute_async(run, ["bob"], lambda _, outcome: second.set_result(outcome))

        executor.execute_async(run, ["ann"], start_second)
        await second
        assert await executor.aclose(60)
        return second.result()

    assert asyncio.run(main()) is None

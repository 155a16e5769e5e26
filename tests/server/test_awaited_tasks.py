"""A task works for a function only if no other message can reach it. These tests use a real event loop."""

import asyncio
import weakref
from types import SimpleNamespace

import pytest

from palm.runtime.user_code.python_internals import current_task, tasks_up_to


async def directly(task):
    await task


async def in_gather(task):
    await asyncio.gather(task)


async def from_a_list(task):
    tasks = [task]
    await asyncio.gather(*tasks)


async def in_a_loop(task):
    tasks = [task]
    for one in tasks:
        await one


async def from_a_dict(task):
    tasks = {"a": task}
    await tasks["a"]


async def with_a_timeout(task):
    await asyncio.wait_for(task, 60)


def in_attribute(server, task):
    server.task = task


def in_list(server, task):
    server.tasks = [task]
    return server.tasks


def in_closure(server, task):
    server.get = lambda: task
    return server.get


def in_weak_cache(server, task):
    server.cache = weakref.WeakValueDictionary(key=task)


def with_second_waiter(server, task):
    server.other = asyncio.create_task(directly(task))


@pytest.mark.parametrize("wait", [directly, in_gather, from_a_list, in_a_loop, from_a_dict, with_a_timeout])
@pytest.mark.parametrize("share", [None, in_attribute, in_list, in_closure, in_weak_cache, with_second_waiter])
def test_task_is_the_functions_own_unless_it_is_shared(wait, share) -> None:
    server, started = SimpleNamespace(), []

    async def call():
        started.append(current_task())
        async with asyncio.timeout(60):
            await asyncio.Event().wait()

    async def function():
        task = asyncio.create_task(call())
        alias = share and share(server, task)
        await wait(task)
        return alias

    async def main():
        handler = asyncio.create_task(function())
        for _ in range(5):  # every task reaches its wait
            await asyncio.sleep(0)
        return bool(tasks_up_to(handler, started[0]))

    assert asyncio.run(main()) == (share is None)

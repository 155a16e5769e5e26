"""The real executor notices a blocked event loop, and shows which code blocks it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import uvloop

from palm.net.threads import loop_probe
from palm.net.threads.executor import ThreadExecutor
from palm.runtime.user_code.blocked_loop import describe_blocked_loop
from tests.support.aio import in_loop


@pytest.fixture(autouse=True)
def checks_by_hand(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop_probe, "CHECK_INTERVAL_S", 3600)
    monkeypatch.setattr(loop_probe, "REST_INTERVAL_S", 7200)


@asynccontextmanager
async def blocked_executor() -> AsyncIterator[tuple[ThreadExecutor, threading.Event]]:
    executor = ThreadExecutor(asyncio.get_running_loop(), "test")
    has_begun, release = threading.Event(), threading.Event()

    async def export(_: None) -> None:
        has_begun.set()
        release.wait()

    async def wrapper(item: None) -> None:
        await export(item)

    executor.execute_async(wrapper, [None], lambda *_: None)
    try:
        await asyncio.to_thread(has_begun.wait)
        yield executor, release
    finally:
        release.set()
        assert await executor.aclose(30)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@in_loop
async def test_loop_is_blocked_from_the_fourth_missed_check_until_it_turns(new_loop, monkeypatch) -> None:
    """A pause of the whole process delays only one check, however long it is."""
    monkeypatch.setattr(asyncio, "new_event_loop", new_loop)
    async with blocked_executor() as (executor, release):
        watch, has_turned = executor.loop_watch, asyncio.Event()
        for _ in range(1 + loop_probe.MISSED_CHECKS):
            assert describe_blocked_loop(watch, ["export"]) is None
            watch._check()
        blocked = describe_blocked_loop(watch, ["export"])
        assert blocked is not None and blocked.blocker.endswith("<locals>.export")
        watch.call_after_turn(has_turned.set)
        release.set()
        await has_turned.wait()
        assert watch.blocked_ns() == 0


@in_loop
async def test_blockage_that_ends_while_it_is_being_described_raises_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async with blocked_executor() as (executor, release):
        watch, has_turned = executor.loop_watch, asyncio.Event()
        frame = watch.blocking_frame()
        watch.call_after_turn(has_turned.set)
        release.set()
        await has_turned.wait()
        monkeypatch.setattr(watch, "blocked_ns", lambda: 2_000_000_000)
        monkeypatch.setattr(watch, "blocking_frame", lambda: frame)
        blocked = describe_blocked_loop(watch, ["export"])
        assert blocked is not None and blocked.blocked_us == 2_000_000


@in_loop
async def test_missed_checks_do_not_add_up_across_turns() -> None:
    async with blocked_executor() as (executor, release):
        watch, has_turned = executor.loop_watch, asyncio.Event()
        for _ in range(loop_probe.MISSED_CHECKS):
            watch._check()
        watch.call_after_turn(has_turned.set)
        release.set()
        await has_turned.wait()
        for _ in range(loop_probe.MISSED_CHECKS):
            watch._check()
            assert watch.blocked_ns() == 0


@in_loop
async def test_checks_rest_only_while_the_loop_has_no_tasks() -> None:
    async def rests_after_quiet_checks() -> bool:
        for _ in range(2 * loop_probe.QUIET_CHECKS):
            has_turned = asyncio.Event()
            watch._check()
            watch.call_after_turn(has_turned.set)
            await has_turned.wait()
        return watch._rest is not None

    async def leave_task_behind(_: None) -> None:
        leftovers.append(asyncio.create_task(asyncio.Event().wait()))

    async with blocked_executor() as (executor, release):
        watch, leftovers = executor.loop_watch, []
        release.set()
        assert await rests_after_quiet_checks()
        executor.execute_async(leave_task_behind, [None], lambda *_: None)
        assert watch._rest is None
        assert not await rests_after_quiet_checks()
        leftovers[0].get_loop().call_soon_threadsafe(leftovers[0].cancel)
        assert await rests_after_quiet_checks()

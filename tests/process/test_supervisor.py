"""The supervisor's decisions. Its workers are small programs that the test controls through files."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from palm.core.backoff import Backoff
from palm.process import supervisor, worker
from palm.process.dev_registry import DevRegistry
from palm.process.launch import Launch
from palm.process.replacement import RETRY_BACKOFF
from palm.process.supervisor import MAX_DRAINING, Slot, Supervisor, SupervisorSettings
from tests.support.aio import in_loop
from tests.support.cluster import is_alive

WORKER = """
import os, sys, time

slot, fd = sys.argv[1], int(os.environ["PALM_SUPERVISOR"].partition(":")[2])
with open("started", "a") as file:
    file.write(f"{slot} {os.getpid()}\\n")
os.write(fd, b'{"type": "Ready"}\\n{"type": "Healthy"}\\n')
while not os.path.exists(f"recycle-{slot}"):
    time.sleep(0.01)
os.write(fd, b'{"type": "Replace", "reason": "it leaks", "is_recycling": true}\\n')
while b'"error":""' not in os.read(fd, 4096):
    open("refused", "w").close()
open("draining", "w").close()
began = time.monotonic()
while os.path.exists(f"busy-{slot}"):
    os.write(fd, b'{"type": "Busy"}\\n')
    if time.monotonic() - began > 1.5:
        open("busy-for-long", "w").close()
    time.sleep(0.01)
"""


class Pool:
    def __init__(self, folder: Path, names: str) -> None:
        self.folder = folder
        launch = Launch((sys.executable, "-IS", "-c", WORKER), str(folder), {})
        self.slots = {name: Slot(name, launch.with_arguments(name)) for name in names}
        self.supervisor = Supervisor([*self.slots.values()], SupervisorSettings(drain_s=0), DevRegistry(("unused",)))
        (folder / "started").touch()

    def touch(self, *names: str) -> None:
        for name in names:
            (self.folder / name).touch()

    def started(self, slots: str = "abc") -> list[tuple[str, int]]:
        lines = map(str.split, (self.folder / "started").read_text().splitlines())
        return [(slot, int(pid)) for slot, pid in lines if slot in slots]


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


@asynccontextmanager
async def supervised(folder: Path, names: str) -> AsyncIterator[Pool]:
    """Run a slot for each letter of `names`. At the end, SIGTERM must stop every worker, even a replaced one."""
    pool = Pool(folder, names)
    running = asyncio.create_task(pool.supervisor.run())
    try:
        await until(lambda: all(slot.has_been_ready for slot in pool.slots.values()))
        yield pool
    finally:
        signal.raise_signal(signal.SIGTERM)
        code = await asyncio.wait_for(running, 60)
    assert code == 0 and not any(is_alive(pid) for _, pid in pool.started())


@in_loop
async def test_workers_take_turns_at_being_replaced(tmp_path: Path) -> None:
    """Each new worker asks to be replaced at once, and must queue behind the older ones."""
    async with supervised(tmp_path, "abc") as pool:
        pool.touch("recycle-a", "recycle-b", "recycle-c")
        await until(lambda: min(len(pool.started(slot)) for slot in "abc") >= 2)
        before = len(pool.started())
        await until(lambda: len(pool.started()) >= before + 6)
    order = [slot for slot, _ in pool.started()[before : before + 6]]
    assert sorted(order[:3]) == list("abc") and order[3:] == order[:3]


@in_loop
async def test_busy_workers_block_only_their_own_slot_and_only_at_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "EXIT_WAIT_S", 0.01)
    async with supervised(tmp_path, "ab") as pool:
        pool.touch("busy-a", "recycle-a")
        await until((tmp_path / "refused").exists)
        pool.touch("recycle-b")
        await until(lambda: len(pool.started("b")) >= 3)
        assert [is_alive(pid) for _, pid in pool.started("a")] == [True] * (MAX_DRAINING + 1)


@in_loop
async def test_next_replacement_waits_for_a_prompt_exit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The machine then holds only one extra worker."""
    monkeypatch.setattr(supervisor, "EXIT_WAIT_S", 600)
    async with supervised(tmp_path, "ab") as pool:
        pool.touch("busy-a", "recycle-a")
        await until(lambda: len(pool.started("a")) == 2)
        pool.touch("recycle-b")
        asking = pool.slots["b"].worker
        await until(lambda: asking.request is not None or len(pool.started("b")) > 1)
        assert not pool.supervisor._needs_attention(asking) and len(pool.started()) == 3
        (tmp_path / "busy-a").unlink()
        await until(lambda: len(pool.started("b")) >= 2)


@in_loop
async def test_dead_replacement_is_restarted_while_its_predecessor_drains(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "EXIT_WAIT_S", 600)
    monkeypatch.setattr(supervisor, "RESTART_BACKOFF", Backoff(first_ns=1, max_ns=1))
    async with supervised(tmp_path, "a") as pool:
        pool.touch("busy-a", "recycle-a")
        await until(lambda: len(pool.started()) == 2 and (tmp_path / "draining").exists())
        (_, old), (_, new) = pool.started()
        os.kill(new, signal.SIGKILL)
        await until(lambda: len(pool.started()) == 3)
        assert is_alive(old)


@in_loop
async def test_replaced_worker_is_killed_once_it_stops_reporting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "EXIT_WAIT_S", 600)
    monkeypatch.setattr(worker, "EXIT_TIMEOUT_S", 1.0)
    async with supervised(tmp_path, "a") as pool:
        [(_, old)] = pool.started()
        pool.touch("busy-a", "recycle-a")
        await until(lambda: (tmp_path / "busy-for-long").exists() or not is_alive(old))
        assert is_alive(old)
        [stopped] = [one for one in pool.slots["a"].draining if one.pid == old]
        os.kill(old, signal.SIGSTOP)
        await until(lambda: stopped not in pool.slots["a"].draining)
        assert stopped.exit_code == -signal.SIGKILL


def test_backoffs_are_as_documented() -> None:
    assert [supervisor.RESTART_BACKOFF.delay_ns(deaths) / 1e9 for deaths in (1, 2, 3, 99)] == [0.5, 1, 2, 30]
    assert [RETRY_BACKOFF.delay_ns(failures) / 1e9 for failures in (1, 2, 3, 99)] == [5, 10, 20, 300]

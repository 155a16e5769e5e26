"""When a worker reaches `--max-messages` or `--max-memory`."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import psutil
import pytest

from palm.cli.run import _memory_size
from palm.process.recycling import IDLE_POLL_S, MESSAGES_POLL_S, MIB, wait_for_memory_limit, wait_for_message_limit
from palm.process.usage import usage
from tests.support.aio import in_loop


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The durations passed to `asyncio.sleep`, which returns at once."""
    pauses: list[float] = []

    async def record(seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", record)
    return pauses


@in_loop
async def test_message_count_is_polled_rarely_only_while_it_does_not_change(pauses: list[float]) -> None:
    counts = iter([0] * 100 + [1, 2, 3, 3])
    assert "3 messages" in await wait_for_message_limit(lambda: next(counts), 3)
    assert pauses[0] == MESSAGES_POLL_S and pauses[-3:] == [IDLE_POLL_S, MESSAGES_POLL_S, MESSAGES_POLL_S]


@in_loop
async def test_memory_is_checked_once_a_second(pauses: list[float]) -> None:
    sizes = iter([MIB, 2 * MIB, 3 * MIB])
    assert "3 MiB" in await wait_for_memory_limit(lambda: next(sizes), 2 * MIB, MIB)
    assert pauses == [1, 1]


@in_loop
async def test_worker_that_starts_above_the_memory_limit_stays_for_a_minute(pauses: list[float]) -> None:
    await wait_for_memory_limit(lambda: 3 * MIB, 2 * MIB, 3 * MIB)
    assert pauses == [60]


def test_memory_of_child_processes_counts() -> None:
    program = "data = b'x' * (64 << 20); print(flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-IS", "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        extra_bytes = usage().memory_bytes - psutil.Process().memory_info().rss
        child.communicate(b"\n")
    assert extra_bytes > 64 * MIB


def test_memory_sizes_are_powers_of_1024() -> None:
    sizes = ["2048K", "500", "500M", "2G", "1T"]
    assert list(map(_memory_size, sizes)) == [2 << 20, 500 << 20, 500 << 20, 2 << 30, 1 << 40]

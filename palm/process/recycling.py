"""Implements `--max-messages` and `--max-memory`, which decide when a worker process is replaced by a fresh one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from palm.process.terminal import say

MIB = 1 << 20

MESSAGES_POLL_S = 0.05
IDLE_POLL_S = 1.0
"""The longest interval between two checks of how many messages a worker has handled. The interval grows to this value
while the worker is idle.
"""
MEMORY_POLL_S = 1.0

MIN_UPTIME_S = 60.0
"""How many seconds a worker keeps running if it already exceeds `--max-memory` at startup. Replacing the worker sooner
is pointless, because its replacement will use just as much memory.
"""


async def wait_for_message_limit(handled: Callable[[], int], max_messages: int) -> str:
    """Wait until the worker has handled `max_messages` messages, and return a log message that says why the worker is
    being replaced.
    """
    previous, idle_s = -1, 0.0
    while (count := handled()) < max_messages:
        if count != previous:
            previous, idle_s = count, 0.0
        pause_s = min(max(MESSAGES_POLL_S, idle_s / 20), IDLE_POLL_S)
        await asyncio.sleep(pause_s)
        idle_s += pause_s
    return f"it has handled {handled():,} messages (--max-messages {max_messages})"


async def wait_for_memory_limit(memory_bytes: Callable[[], int], max_bytes: int, start_bytes: int) -> str:
    """Wait until the worker uses more than `max_bytes` of memory, and return a log message that says why the worker is
    being replaced.
    """
    limit = f"--max-memory {max_bytes / MIB:g}M"
    if start_bytes > max_bytes:
        say(
            f"palm: this worker uses {start_bytes / MIB:.0f} MiB at its start, which is above {limit}; "
            f"it is replaced every {MIN_UPTIME_S:g} s unless you raise the limit",
            logging.WARNING,
        )
        await asyncio.sleep(MIN_UPTIME_S)
    while (used := await asyncio.to_thread(memory_bytes)) <= max_bytes:
        await asyncio.sleep(MEMORY_POLL_S)
    return f"it uses {used / MIB:.0f} MiB ({limit})"

"""Tunes the C allocator to reuse large blocks.

By default, glibc returns blocks over 128 KiB to the system as soon as they are freed, so each 1 MiB payload causes 256
page faults in every process that handles it. Without tuning, page faults reduce the throughput for 1 MiB payloads by a
third (`python -m bench large`).
"""

from __future__ import annotations

import ctypes
from contextlib import suppress

MMAP_THRESHOLD_BYTES = 32 * 1024 * 1024
"""Blocks up to this size are allocated from the heap instead of with mmap. 32 MiB is the largest threshold that glibc
accepts.
"""

TRIM_THRESHOLD_BYTES = 128 * 1024 * 1024
"""How much free memory glibc keeps at the top of the heap instead of returning it to the system. The amount is twice
the 64 MiB of payloads that flow control allows in flight.
"""

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8


def keep_large_blocks() -> None:
    """Make the C allocator keep large freed blocks for reuse, throughout the process. This function can be called
    repeatedly, and does nothing if the C library has no `mallopt`.
    """
    _set_option(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
    _set_option(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)


def share_one_heap() -> None:
    """Make all threads allocate from one heap, so that each thread can reuse the memory blocks that other threads have
    freed.

    Call this function before any thread starts. By default, glibc keeps free blocks in a separate heap for each thread.
    """
    _set_option(_M_ARENA_MAX, 1)


def _set_option(option: int, value: int) -> None:
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).mallopt(option, value)

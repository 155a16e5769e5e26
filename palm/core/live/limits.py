"""The sizes on which both ends of a live stream agree."""

from __future__ import annotations

FIRST_WINDOW_RESULTS = 2_048
FIRST_WINDOW_BYTES = 4 * 1024 * 1024
"""How much a new stream's generator may yield before the reader has read anything. It waits after the result that
reaches either limit, so one result may be larger than the window.
"""

MAX_WINDOW_RESULTS = 4 * FIRST_WINDOW_RESULTS
MAX_WINDOW_BYTES = 4 * FIRST_WINDOW_BYTES
"""The largest window, which only a reader that keeps up gets. At a round trip of 20 ms, it allows 800 MB/s."""

BYTES_PER_RESULT = 128
"""A limited window allows one result for this many of its bytes, because even an empty result takes memory."""

MAX_FRAME_RESULTS = 512
MAX_FRAME_BYTES = 1024 * 1024
"""The limits on the results that share a frame. A larger result has a frame of its own."""


def limited_window(results: int, size_bytes: int, limit_bytes: int) -> tuple[int, int]:
    """Return a window's results and bytes, reduced to fit the limit of a client with many streams. 0 is no limit."""
    if not limit_bytes:
        return results, size_bytes
    return min(results, max(1, limit_bytes // BYTES_PER_RESULT)), min(size_bytes, limit_bytes)


def first_window(limit_bytes: int) -> tuple[int, int]:
    return limited_window(FIRST_WINDOW_RESULTS, FIRST_WINDOW_BYTES, limit_bytes)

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

MAX_FRAME_RESULTS = 512
MAX_FRAME_BYTES = 1024 * 1024
"""The limits on the results that share a frame. A larger result has a frame of its own."""

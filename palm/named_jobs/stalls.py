"""Tells a source that has stalled from one that says that it has nothing.

Only the second is idle. A stall must still end at some time, because a generator cannot say that it has nothing, and
one that is merely quiet would hold a stream's results back forever.
"""

from __future__ import annotations

import time
from math import inf

STALL_S = 2.0
"""A read that takes longer than this has stalled. `Source.read` may wait for up to a second."""

MAX_STALL_S = 900.0
"""How long a stalled source holds back a stage without `idle`."""

MAX_STALL_BESIDE_LIVE_S = 60.0
"""The same, while another source of a `Merge` keeps delivering new records, whose results someone is waiting for."""


class ReadTimer:
    """Times the reads of one source. One thread reads the source, and any thread may ask whether it has stalled.

    Only a source that *polls* can stall: one whose last empty read was quick. Others block in `read` whenever they
    have nothing, so a long read shows nothing about them.
    """

    def __init__(self) -> None:
        self.polls = False
        self._started_at = inf

    def on_start(self) -> None:
        self._started_at = time.monotonic()

    def on_end(self, *, had_nothing: bool) -> None:
        if had_nothing:
            self.polls = time.monotonic() - self._started_at < STALL_S
        self._started_at = inf

    def stalled_since(self) -> float | None:
        """Return the monotonic time at which the current read began, if it has stalled."""
        started_at = self._started_at
        if self.polls and time.monotonic() - started_at >= STALL_S:
            return started_at
        return None

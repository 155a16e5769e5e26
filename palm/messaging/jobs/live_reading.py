"""Tells the client engine how much of a live stream its reader has read."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Protocol

from palm.core.live.limits import FIRST_WINDOW_BYTES, FIRST_WINDOW_RESULTS
from palm.errors import ClientClosed
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.world import ClientWorld


class LivePacer(Protocol):
    """A reader that limits its stream's windows, and calls `JobRunner.report_live_read` itself. The gateway does so,
    because its streams share a budget.
    """

    window_bytes: int
    """The limit on the first window."""

    def on_received(self, results: tuple[bytes, ...]) -> None:
        """Called on the I/O thread when results have arrived."""


class LiveReading:
    """Counts the results that a reader takes, on the reader's thread.

    It reports a quarter of the smallest window at a time, because each report wakes the I/O thread and sends a frame.
    The rest of the window stays open, so a reader that waits for results never has anything to report.
    """

    def __init__(self, world: ClientWorld, engine: ClientEngine, number: int) -> None:
        self._world = world
        self._report = partial(engine.report_live_read, number)
        self._count = self._size_bytes = 0

    def on_taken(self, results: tuple[bytes, ...]) -> None:
        self._count += len(results)
        self._size_bytes += sum(map(len, results))
        if self._count >= FIRST_WINDOW_RESULTS // 4 or self._size_bytes >= FIRST_WINDOW_BYTES // 4:
            report = partial(self._report, self._count, self._size_bytes)
            self._count = self._size_bytes = 0
            with suppress(ClientClosed):  # the window no longer matters
                self._world.submit(report)

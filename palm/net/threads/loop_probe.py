"""`LoopProbe`, which notices when user code blocks the event loop of a server's `async def` functions."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from contextvars import Context
from threading import get_ident
from time import monotonic_ns
from types import FrameType
from typing import Callable

from palm.ports.host import BLOCKED_LOOP_NS

MISSED_CHECKS = 4
"""How many checks in a row must find a probe unanswered. They are counted instead of timed, so that a pause of the
whole process, as by SIGSTOP or a call that holds the GIL, counts as only one.
"""

CHECK_INTERVAL_S = BLOCKED_LOOP_NS / MISSED_CHECKS / 1e9

QUIET_CHECKS = 8
"""After this many answered probes without new work, the checks rest if the loop has no tasks."""

REST_INTERVAL_S = 2.0
"""The usual interval would double the CPU time of an idle server. A timer or a thread can still start blocking code."""


class LoopProbe:
    """Implements `palm.ports.host.LoopWatch` by queueing a callback on the watched loop a few times a second.

    `own_loop` is PALM's event loop, and `call_on_own_loop` schedules a callback there from any thread.
    """

    def __init__(
        self, own_loop: asyncio.AbstractEventLoop, call_on_own_loop: Callable[[Callable[[], None]], None]
    ) -> None:
        self._own_loop = own_loop
        self._call_on_own_loop = call_on_own_loop
        self._watched: asyncio.AbstractEventLoop | None = None
        self._thread: int | None = None
        self._sent_at: int | None = None
        """When the unanswered probe was queued, if there is one. The watched loop's thread clears it."""
        self._missed_checks = 0
        self._quiet_checks = 0
        self._rest: asyncio.TimerHandle | None = None
        """The timer of the next check, if that is `REST_INTERVAL_S` away."""

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._watched = loop
        self._queue(self._note_thread)
        self._check()

    def stop(self) -> None:
        self._watched = self._sent_at = None

    def on_new_work(self) -> None:
        self._quiet_checks = 0
        if self._rest is not None:
            self._rest.cancel()
            self._rest = None
            self._check_after(CHECK_INTERVAL_S)

    def blocked_ns(self) -> int:
        sent_at = self._sent_at
        if sent_at is None or self._missed_checks < MISSED_CHECKS:
            return 0
        return monotonic_ns() - sent_at

    def blocking_frame(self) -> FrameType | None:
        return None if self._thread is None else sys._current_frames().get(self._thread)

    def call_after_turn(self, callback: Callable[[], None]) -> None:
        self._queue(lambda: self._call_on_own_loop(callback))

    def _check(self) -> None:
        self._rest = None
        if self._watched is None or self._watched.is_closed():  # a loop that user code has stopped is not blocked
            self.stop()
            return
        if self._sent_at is not None:
            self._missed_checks += 1
            self._check_after(CHECK_INTERVAL_S)
            return
        self._quiet_checks += 1
        if self._quiet_checks > QUIET_CHECKS:
            self._rest = self._check_after(REST_INTERVAL_S)
        else:
            self._check_after(CHECK_INTERVAL_S)
        self._sent_at, self._missed_checks = monotonic_ns(), 0
        self._queue(self._answer)

    def _check_after(self, delay_s: float) -> asyncio.TimerHandle:
        return self._own_loop.call_later(delay_s, self._check, context=Context())

    def _queue(self, callback: Callable[[], None]) -> None:
        if self._watched is not None:
            with suppress(RuntimeError):  # user code has stopped the loop, which is now closed
                self._watched.call_soon_threadsafe(callback, context=Context())

    def _note_thread(self) -> None:
        self._thread = get_ident()

    def _answer(self) -> None:
        if self._quiet_checks >= QUIET_CHECKS and asyncio.all_tasks():
            self._quiet_checks = 0
        self._sent_at = None

"""Saves a thread switch for each streamed result, by letting the thread that waits for it read the sockets itself.

Unlike a call, a stream may wait for hours beside the client's other work. All replies would then pass through the
stream's thread, so it leaves the sockets as soon as the client has a call or another job.
"""

from __future__ import annotations

from threading import get_ident
from time import monotonic
from typing import Callable

from palm.net.host import NetSignal
from palm.net.threads.blocking_call import MAX_LISTEN_S, LoopLoan
from palm.net.threads.shared_loop import SharedLoop


class StreamSignal(NetSignal):
    """A signal whose `wait` borrows the client's event loop, while `is_only_job` returns true and nobody is calling."""

    def __init__(self, shared: SharedLoop, is_only_job: Callable[[], bool]) -> None:
        super().__init__()
        self._shared = shared
        self._is_only_job = is_only_job
        self._listener = 0
        """The id of the thread that reads the sockets in `wait`, or 0."""

    def set(self) -> None:
        super().set()  # before `_listener` is read; `_listen` does the reverse
        if self._listener not in (0, get_ident()):
            self._shared.wake_listener()

    def wait(self, timeout_s: float | None) -> bool:
        if not self._may_listen():
            return super().wait(timeout_s)
        started_at = monotonic()
        limit_s = MAX_LISTEN_S if timeout_s is None else min(timeout_s, MAX_LISTEN_S)
        loan = LoopLoan(self._shared)
        try:
            loan.begin(wait=False)  # a busy loop is probably reading the next results already
            if loan.is_listening and self._listen(loan, started_at + limit_s):
                return True
        finally:
            loan.end()
        return super().wait(None if timeout_s is None else started_at + timeout_s - monotonic())

    def _listen(self, loan: LoopLoan, until: float) -> bool:
        """Read the sockets, and return whether the signal was set meanwhile."""
        self._listener = get_ident()
        try:
            while not self._lock.acquire(blocking=False):
                remaining_s = until - monotonic()
                if remaining_s <= 0 or loan.is_interrupted or not self._may_listen():
                    return False
                self._shared.listen(remaining_s)
            return True
        finally:
            self._listener = 0

    def _may_listen(self) -> bool:
        return not self._shared.callers and not self._shared.is_closed and self._is_only_job()

"""`Monitor`, a condition variable that wakes only the threads whose conditions have become true."""

from __future__ import annotations

import threading
from typing import Callable


class Monitor:
    """Like `threading.Condition`, for threads that wait for different things.

    A busy job changes its state thousands of times a second, and waking each of its threads to check its condition
    would take more CPU time than most changes. So the thread that has made a change evaluates the others' conditions,
    which must only read the state.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._depth = 0
        """How many times the thread that holds the lock has acquired it."""
        self._has_changed = False
        self._waiters: dict[threading.Condition, Callable[[], object]] = {}

    def __enter__(self) -> None:
        self._lock.acquire()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        try:
            self._depth -= 1
            if not self._depth:
                self._wake_waiters()
        finally:
            self._lock.release()

    def notify_all(self) -> None:
        """Have the conditions evaluated when the caller releases the lock, by which time its change is complete."""
        self._has_changed = True

    def wait_for(self, is_done: Callable[[], object], timeout_s: float) -> bool:
        """Release the lock until `is_done()` returns true. Returns False if `timeout_s` seconds pass first."""
        if is_done():
            return True
        self._wake_waiters()
        waiter = threading.Condition(self._lock)
        self._waiters[waiter] = is_done
        depth, self._depth = self._depth, 0
        try:
            return bool(waiter.wait_for(is_done, timeout_s))
        finally:
            self._depth = depth
            del self._waiters[waiter]

    def _wake_waiters(self) -> None:
        if self._has_changed:
            self._has_changed = False
            for waiter, is_done in self._waiters.items():
                if is_done():
                    waiter.notify()

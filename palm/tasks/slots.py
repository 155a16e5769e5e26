"""`Slots`, a semaphore for the generators of `palm.messaging.steps`."""

from __future__ import annotations

from _thread import RLock
from collections import OrderedDict
from typing import Callable

from palm.messaging.steps import Steps, Wake


class Slots:
    """Limits how many operations run at once. Those that must wait are woken in order. Thread-safe."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._queue = OrderedDict[Wake, None]()
        self._lock = RLock()  # never held during a wait, so the simulator need not replace it

    @property
    def queued(self) -> int:
        return len(self._queue)

    def acquire(self, wake: Wake, remaining_s: Callable[[], float]) -> Steps[bool]:
        """Wait for a slot, which the caller must `release`. Returns False once `remaining_s` is used up."""
        try:
            while True:
                with self._lock:
                    self._queue[wake] = None
                    if self._free:
                        self._free -= 1
                        return True
                if (wait_s := remaining_s()) <= 0:
                    return False
                yield max(wait_s, 0.001)
        finally:
            with self._lock:
                self._queue.pop(wake, None)
            self._wake_next()  # even if this caller was cancelled just after being woken

    def release(self) -> None:
        with self._lock:
            self._free += 1
        self._wake_next()

    def _wake_next(self) -> None:
        with self._lock:
            wake = next(iter(self._queue), None) if self._free else None
        if wake is not None:
            wake()

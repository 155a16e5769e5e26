"""`ProgressSender`, which passes the values of `set_progress` from a child process to its parent."""

from __future__ import annotations

import threading

from palm.net.system import forks
from palm.ports.child import ProgressCallback

PAUSE_S = 0.1
"""The shortest time between two sends, so that a function that sets its progress in a loop cannot flood the parent."""


class ProgressSender:
    """Sends a value at once, unless it has just sent one. A timer then sends the latest. This class is thread-safe."""

    def __init__(self, send: ProgressCallback) -> None:
        self._send = send
        self._unsent: dict[tuple[bytes, int], bytes] = {}
        self._is_pausing = False
        self._lock = threading.RLock()

    def add(self, fence: bytes, stage: int, value: bytes) -> None:
        if forks.is_child:  # a process that user code has forked must not write to the parent's socket
            return
        with self._lock:
            self._unsent[fence, stage] = value
            if not self._is_pausing:
                self._send_and_pause()

    def flush(self) -> None:
        """Send the latest values now. Call this before an outcome is sent."""
        if not self._is_pausing:  # nothing is waiting, which is the usual case
            return
        with self._lock:
            while self._unsent:
                (fence, stage), value = self._unsent.popitem()
                self._send(fence, stage, value)

    def _send_and_pause(self) -> None:
        with self._lock:
            self._is_pausing = bool(self._unsent)
            self.flush()
            if self._is_pausing:
                timer = threading.Timer(PAUSE_S, self._send_and_pause)
                timer.daemon = True
                timer.start()

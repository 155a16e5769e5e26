"""`Interruption`: lets Ctrl-C or SIGTERM end a check early, without losing its findings."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from signal import SIG_DFL, SIG_IGN, SIGINT, SIGTERM, getsignal, raise_signal, signal
from time import monotonic

DUPLICATE_WITHIN_S = 0.05
"""Signals this close together count as one, because `timeout` signals both the command and its process group."""


class Interruption:
    """Handles both signals until the process ends. `number` is the first that has arrived, or 0.

    Create it before the check's temporary files and servers, so that their exit handlers run before its own.
    """

    def __init__(self) -> None:
        self.number = 0
        self._first_at_s = 0.0
        self._exit = os._exit  # the simulator replaces it while a server's code runs
        atexit.register(self._end_as_terminated)

    def listen(self, stop: Callable[[], None]) -> None:
        """Call `stop` at the first signal, and end the process at the second."""

        def on_signal(number: int, frame: object) -> None:
            if not self.number:
                self.number, self._first_at_s = number, monotonic()
                stop()
            elif monotonic() - self._first_at_s > DUPLICATE_WITHIN_S:
                self._exit(128 + number)  # the server's code could catch an exception

        for number in SIGINT, SIGTERM:
            if getsignal(number) != SIG_IGN:
                signal(number, on_signal)

    def _end_as_terminated(self) -> None:
        """Let the parent see that SIGTERM has ended the process, as it would without a handler."""
        if self.number == SIGTERM:
            signal(SIGTERM, SIG_DFL)
            raise_signal(SIGTERM)

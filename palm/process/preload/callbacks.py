"""Keeps the program's signal handlers and garbage collection callbacks from running in the template.

For example, each fork sends the template SIGCHLD, and `kill` may signal all processes of a service.
"""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Callable
from types import FrameType
from typing import Any


class Callbacks:
    """Creating this object disables the callbacks in this process."""

    def __init__(self) -> None:
        self._template = os.getpid()
        self._on_collection = list(gc.callbacks)
        gc.callbacks.clear()
        self._handlers: dict[int, Callable[[int, FrameType | None], Any]] = {}
        # Blocking the signals would not do, because an export thread could still receive them.
        for number in signal.valid_signals():
            if callable(handler := signal.getsignal(number)) and handler is not signal.default_int_handler:
                self._handlers[number] = handler
                signal.signal(number, self._on_signal)

    def restore(self) -> None:
        """Enable the callbacks in a worker, except the handlers that its fork hooks have replaced."""
        gc.callbacks[:0] = self._on_collection
        for number, handler in self._handlers.items():
            if signal.getsignal(number) == self._on_signal:
                signal.signal(number, handler)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._template:
            self._handlers[number](number, frame)

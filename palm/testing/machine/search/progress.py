"""Shows on a terminal what a long test of a machine is doing."""

from __future__ import annotations

import os
import sys
import time

from palm.testing import notes

SILENT_S = 5
INTERVAL_S = 0.2
_ERASE_LINE = "\r\x1b[K"


class Progress:
    """One line that is overwritten. Use it only between simulations, which replace the clock."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._next_s = time.monotonic() + SILENT_S
        self._is_shown = False

    def show(self, text: str) -> None:
        if time.monotonic() < self._next_s:
            return
        self._next_s = time.monotonic() + INTERVAL_S
        start = _ERASE_LINE if self._is_shown else "\n"  # pytest has begun a line of its own
        self._is_shown = True
        _write(f"{start}{self._name}: {text}")

    def clear(self) -> None:
        if self._is_shown:
            self._is_shown = False
            _write(_ERASE_LINE)


def _write(text: str) -> None:
    if "PYTEST_XDIST_WORKER" in os.environ:  # the workers would overwrite each other's lines
        return
    with notes.uncaptured():
        if sys.stderr is not None and sys.stderr.isatty():
            sys.stderr.write(text)
            sys.stderr.flush()

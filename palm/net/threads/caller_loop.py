"""The event loop of a caller who never blocks it, and who therefore can have the engine there, too.

A call then costs no hand-over between threads, which takes as long as a third of the call.
"""

from __future__ import annotations

import asyncio
from threading import get_ident
from typing import Callable


class CallersLoop:
    """To be made on that loop."""

    def __init__(self) -> None:
        self.is_over = False
        self.loop = asyncio.get_running_loop()
        self._thread = get_ident()

    def submit(self, callback: Callable[[], None]) -> None:
        """Call it soon on the loop. Raises RuntimeError once the engine, or the loop, is over."""
        if self.is_over:
            raise RuntimeError("the engine is over")
        if get_ident() == self._thread:
            self.loop.call_soon(callback)
        else:
            self.loop.call_soon_threadsafe(callback)

"""Runs a client's network I/O on the caller's own event loop, for callers that never block that loop.

Sharing the loop avoids passing each request between threads, which accounts for a third of a call's latency.
"""

from __future__ import annotations

import asyncio
from threading import get_ident
from typing import Callable


class CallersLoop:
    """Wraps the event loop of the code that uses a client. Create this object while that loop is running, on its
    thread.
    """

    def __init__(self) -> None:
        self.is_closed = False
        self.loop = asyncio.get_running_loop()
        self._thread = get_ident()

    def submit(self, callback: Callable[[], None]) -> None:
        """Schedule a callback on the event loop, from any thread. Raises RuntimeError if the client or the loop is
        closed.
        """
        if self.is_closed:
            raise RuntimeError("the engine is closed")
        if get_ident() == self._thread:
            self.loop.call_soon(callback)
        else:
            self.loop.call_soon_threadsafe(callback)

"""Runs a client's network I/O on the caller's own event loop, for callers that never block that loop.

Sharing the loop avoids passing each request from one thread to another. With a separate I/O thread, passing the request
accounts for a third of a call's latency.
"""

from __future__ import annotations

import asyncio
from threading import get_ident
from typing import Callable

from palm.errors import ClientClosed


class CallersLoop:
    """Wraps the event loop of the code that uses a client. Create this object while that loop is running, on its
    thread.
    """

    def __init__(self) -> None:
        self.is_closed = False
        self.loop = asyncio.get_running_loop()
        self.borrower = get_ident()
        """The id of the thread that runs the event loop. That thread may use the client's engine directly, like a
        thread that has borrowed a `SharedLoop`.
        """

    def submit(self, callback: Callable[[], None]) -> None:
        """Schedule a callback on the event loop, from any thread. Raises ClientClosed if the client or the loop is
        closed.
        """
        if self.is_closed or self.loop.is_closed():
            raise ClientClosed("the client is closed: create a new one, or use it inside its `with` block")
        if get_ident() == self.borrower:
            self.loop.call_soon(callback)
        else:
            self.loop.call_soon_threadsafe(callback)

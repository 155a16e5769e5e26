"""Graceful shutdown of the HTTP server: requests finish first, and only then are their connections closed.

aiohttp's own shutdown stops reading from connections at once, which would stall every upload and WebSocket.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Self

from aiohttp import web

from palm.errors import FateUnknown, JobCancelled
from palm.messaging.jobs.runner import JobRunner

SHUTDOWN_ERRORS_S = 0.5
"""The time that the gateway allows at shutdown for sending error responses. These responses go to requests that did not
finish within the shutdown grace period.
"""
_POLL_S = 0.05
_INTERRUPTED = "the gateway shut down before the request finished; messages without a result may or may not have run"
_LIVE_STREAM_CUT = "the live stream was cut, because its gateway shut down: start a new one"


class Drain:
    """Counts the requests in progress. At shutdown, interrupts the requests that do not finish within the grace
    period.
    """

    def __init__(self) -> None:
        self.has_started = False
        self.requests = 0
        """The number of requests in progress."""
        self._has_expired = False
        self._interruptible: set[asyncio.Task[object]] = set()

    def __enter__(self) -> None:
        task = asyncio.current_task()
        assert task is not None, "handlers run in tasks"
        if self._has_expired:
            raise JobCancelled(_INTERRUPTED)
        self._interruptible.add(task)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        task = asyncio.current_task()
        assert task is not None, "handlers run in tasks"
        self._interruptible.remove(task)
        # If another cancellation is pending, the client has disconnected as well.
        if self._has_expired and isinstance(error, asyncio.CancelledError) and not task.uncancel():
            raise JobCancelled(_INTERRUPTED) from None

    def interruptible(self) -> Self:
        """Return a context manager that interrupts the enclosed code with `JobCancelled` if the gateway is shutting
        down and its grace period expires.
        """
        return self

    @contextmanager
    def interruptible_job(self, runner: JobRunner) -> Iterator[None]:
        """Like `interruptible`, but a live stream ends with `FateUnknown`, as it does if its instance stops."""
        try:
            with self:
                yield
        except JobCancelled:
            if runner.is_live and self._has_expired:
                raise FateUnknown(_LIVE_STREAM_CUT) from None
            raise

    def expire(self) -> None:
        """Interrupt the requests that are still inside an `interruptible` block, so that they can send an error
        response.
        """
        self._has_expired = True
        for task in self._interruptible:
            task.cancel()

    async def wait_until_idle(self, server: web.Server, timeout_s: float) -> None:
        """Wait until no request is in progress and all responses are sent, or until the timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while (self.requests or _has_unsent_data(server)) and loop.time() < deadline:
            await asyncio.sleep(min(_POLL_S, deadline - loop.time()))


def _has_unsent_data(server: web.Server) -> bool:
    return any(
        connection.transport is not None and connection.transport.get_write_buffer_size()
        for connection in server.connections
    )

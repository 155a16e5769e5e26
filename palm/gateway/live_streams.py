"""Sends the results of a live stream to a WebSocket client, only as fast as that client's program consumes them.

The socket's own backpressure would stall the other jobs and calls that share it, so each stream has a window. While it
is full, the gateway does not read the stream, and the generator soon waits at its `yield`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from palm.errors import BadRequest
from palm.gateway.live_share import LiveShare
from palm.wire.gateway import encode_streamed_results

WINDOW_RESULTS = 4_096
WINDOW_BYTES = 2 << 20
"""The limits on the results that a client has not consumed yet. The last result may exceed them."""

WINDOW_FACTOR = 4
"""As streams multiply, the window shrinks to this multiple of the one towards the instance. It is the larger one,
because the client may be far away, and results that have been sent take none of the gateway's memory. For that
reason, a fast stream keeps the whole window.
"""

BATCH_BYTES = 1 << 16
"""The size at which a batch is sent, even if more results are ready."""

TURN_BYTES = 1 << 19
"""How much a stream queues before it waits for the socket, so that other calls are not behind a whole window.

A small window lowers this, because the queue is in the gateway's memory.
"""


class LiveWriter:
    """The window of one live stream. Results that are ready in the same turn of the event loop share a message."""

    def __init__(
        self,
        number: int,
        send: Callable[[bytes], None],
        wait_until_sent: Callable[[], Awaitable[None]],
        share: LiveShare,
    ) -> None:
        self._number = number
        self._send = send
        self._wait_until_sent = wait_until_sent
        self._share = share
        self._batch: list[bytes] = []
        self._batch_bytes = 0
        self._turn_bytes = 0
        self._unacknowledged: deque[tuple[int, int]] = deque()
        """The number of results and of bytes in each batch that has been sent."""
        self._unread_results = 0
        self._unread_bytes = 0
        self._acknowledged = asyncio.Event()

    async def write(self, result: bytes) -> None:
        """Queue a result, and wait until there is room for another."""
        if not self._batch:
            asyncio.get_running_loop().call_soon(self.flush)
        self._batch.append(result)
        self._batch_bytes += len(result)
        self._turn_bytes += len(result)
        self._unread_results += 1
        self._unread_bytes += len(result)
        if self._batch_bytes >= BATCH_BYTES:
            self.flush()
        if self._turn_bytes >= min(TURN_BYTES, self._share.window_bytes):
            self._turn_bytes = 0
            await self._wait_until_sent()
        while self._unread_results >= WINDOW_RESULTS or self._unread_bytes >= self._window_bytes():
            self._acknowledged.clear()
            await self._acknowledged.wait()

    def _window_bytes(self) -> int:
        if self._share.is_fast:
            return WINDOW_BYTES
        return min(WINDOW_BYTES, WINDOW_FACTOR * self._share.window_bytes)

    def flush(self) -> None:
        if self._batch:
            self._send(encode_streamed_results(self._number, self._batch))
            self._unacknowledged.append((len(self._batch), self._batch_bytes))
            self._batch, self._batch_bytes = [], 0

    def on_acknowledged(self, batches: int) -> None:
        """Record that the client has consumed its oldest batches. Raises BadRequest if it does not have that many."""
        if batches > len(self._unacknowledged):
            raise BadRequest(f"call {self._number}: more results were acknowledged than were sent")
        for _ in range(batches):
            count, size_bytes = self._unacknowledged.popleft()
            self._unread_results -= count
            self._unread_bytes -= size_bytes
        self._acknowledged.set()

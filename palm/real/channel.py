"""The connection between the scenario runner and a process that it started: JSON lines over a socket pair."""

from __future__ import annotations

import asyncio
import json
import socket
from typing import Any, AsyncIterator

MAX_LINE_BYTES = 64 * 1024 * 1024
"""The maximum length in bytes of one JSON line between the scenario runner and a process. The limit is large enough for
a batch of events, or for all results of a job.
"""


class Channel:
    """One end of a connection that carries JSON objects.

    `send` never blocks. To receive objects, use `async for` on the channel; the loop ends when the other end closes.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def from_socket(cls, sock: socket.socket) -> Channel:
        """Wrap one end of a `socket.socketpair`, taking ownership of it."""
        return cls(*await asyncio.open_unix_connection(sock=sock, limit=MAX_LINE_BYTES))

    def send(self, **message: Any) -> None:
        """Send the keyword arguments as one JSON object. The object is discarded if the other end has closed the
        connection.
        """
        if not self._writer.is_closing():
            self._writer.write(json.dumps(message).encode() + b"\n")

    async def flush(self) -> None:
        """Wait until everything that was sent has been passed to the kernel."""
        try:
            await self._writer.drain()
        except OSError:
            pass  # the other end has closed

    async def __aiter__(self) -> AsyncIterator[dict[str, Any]]:
        while True:
            try:
                line = await self._reader.readline()
            except OSError:
                return
            if not line.endswith(b"\n"):
                return  # end of stream, or a partial line from a killed process
            yield json.loads(line)

    def close(self) -> None:
        self._writer.close()

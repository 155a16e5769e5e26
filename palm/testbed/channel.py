"""The connection between the scenario runner and a process that it started: pickles over a socket pair.

Unpickling is safe, because both ends are parts of one program, run by one user.
"""

from __future__ import annotations

import asyncio
import pickle
import socket
from contextlib import suppress
from typing import Any, AsyncIterator

_LENGTH_BYTES = 8


class Channel:
    """One end of a connection that carries dicts.

    `send` never blocks. To receive, use `async for` on the channel; the loop ends when the other end closes.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def from_socket(cls, sock: socket.socket) -> Channel:
        """Wrap one end of a `socket.socketpair`, taking ownership of it."""
        return cls(*await asyncio.open_unix_connection(sock=sock))

    def send(self, **message: Any) -> None:
        """Send the keyword arguments as one dict. It is discarded if the other end has closed the connection."""
        if not self._writer.is_closing():
            data = pickle.dumps(message)
            self._writer.write(len(data).to_bytes(_LENGTH_BYTES) + data)

    async def flush(self) -> None:
        """Wait until everything that was sent has been passed to the kernel."""
        with suppress(OSError):  # the other end has closed
            await self._writer.drain()

    async def __aiter__(self) -> AsyncIterator[dict[str, Any]]:
        with suppress(OSError, asyncio.IncompleteReadError):  # a killed process may have sent part of a message
            while True:
                length = int.from_bytes(await self._reader.readexactly(_LENGTH_BYTES))
                yield pickle.loads(await self._reader.readexactly(length))

    def close(self) -> None:
        self._writer.close()

"""A TCP relay on loopback that delays a server's answers, as a long link does. It does not limit the bandwidth."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from selectors import SelectSelector


def serve(port: int, round_trip_s: float) -> None:
    """Print the relay's own port, and forward its connections to `port`."""
    loop = asyncio.SelectorEventLoop(SelectSelector())  # epoll would round each delay up to whole milliseconds
    server = loop.run_until_complete(asyncio.start_server(partial(_relay, port, round_trip_s), "127.0.0.1", 0))
    print(server.sockets[0].getsockname()[1], flush=True)
    loop.run_forever()


async def _relay(port: int, delay_s: float, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
    answers, server = await asyncio.open_connection("127.0.0.1", port)
    await asyncio.gather(_forward(requests, server, 0), _forward(answers, client, delay_s))


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
    loop = asyncio.get_running_loop()
    with suppress(ConnectionError):
        while data := await reader.read(1 << 18):
            loop.call_later(delay_s, writer.write, data)
    loop.call_later(delay_s, writer.close)

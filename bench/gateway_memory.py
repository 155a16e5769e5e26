"""Streams a million lines through a gateway's `POST /job`. Its memory must not grow with their number."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from aiohttp import ClientSession, ClientTimeout

from bench.figures import Figure
from bench.http_calls import listener_pid
from bench.processes import Fleet, ask, peak_rss_kib

PAYLOAD_BYTES = 100
LINES_PER_CHUNK = 1_000


def measure(*, smoke: bool, rounds: int) -> Figure:
    many, few = (10_000, 1_000) if smoke else (1_000_000, 10_000)
    at_many, at_few = _peak(many), _peak(few)
    return Figure(
        bench="gateway_memory",
        unit=f"MiB peak of a gateway at {many} messages",
        palm=at_many / 1024,
        raw=at_few / 1024,
        ratio=at_many / at_few,
        target=f"at most 1.2 of the peak at {few} messages",
        met=at_many <= 1.2 * at_few,
        more={"messages": many, "messages_beside": few, "payload_bytes": PAYLOAD_BYTES},
    )


def stream(url: str, messages: int) -> None:
    """Stream `messages` lines through the gateway and count the results."""

    async def lines() -> AsyncIterator[bytes]:
        for first in range(0, messages, LINES_PER_CHUNK):
            yield b"".join(b"%0*d\n" % (PAYLOAD_BYTES, first + number) for number in range(LINES_PER_CHUNK))

    async def there_and_back() -> int:
        bare = {"Accept": "text/plain"}
        async with ClientSession(timeout=ClientTimeout(total=None)) as session:
            async with session.post(f"{url}job/echo.echo", data=lines(), headers=bare) as answer:
                return sum([data.count(b"\n") async for data in answer.content.iter_any()])

    taken = asyncio.run(there_and_back())
    assert taken == messages, f"got {taken} results for {messages} messages"


def _peak(messages: int) -> int:
    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("echo", etcd)
        gateway = fleet.gateway(etcd)
        ask("bench.gateway_memory:stream", url=gateway, messages=messages)
        return peak_rss_kib(listener_pid(gateway))

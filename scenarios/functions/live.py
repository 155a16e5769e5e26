"""The server and the reader of `live-stream.yaml`."""

import asyncio
import time
from collections.abc import AsyncIterator

from palm import FateUnknown, RegisteredServer, rpc

COUNT = 600


class Feed(RegisteredServer):
    @rpc(live=True)
    async def entries(self, start: int) -> AsyncIterator[int]:
        for position in range(start, COUNT):
            if position == 2 * COUNT // 3 and not start:
                self.mark("late")
            yield position
            await asyncio.sleep(0.02)


def main(client):
    received: list[int] = []
    cuts = 0
    while True:
        try:
            received.extend(client.stream("feed.entries", {"start": len(received)}, returns=int, timeout=15))
            break
        except FateUnknown:
            cuts += 1
            time.sleep(0.1)
    assert received == list(range(COUNT)), "an entry is missing, repeated or out of order"
    assert cuts == 1, f"the stream was cut {cuts} times, but only one instance crashed"

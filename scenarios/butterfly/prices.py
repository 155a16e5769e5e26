"""A parallel server with a function that makes a nested call, and one that sleeps for a long time."""

from __future__ import annotations

import asyncio

from palm import ButterflyServer


class Prices(ButterflyServer):
    async def offer(self, item: bytes) -> bytes:
        """Call another function of this server."""
        self.mark("offers")
        return item + b" for " + await self.acall("prices.of", item)

    async def of(self, item: bytes) -> bytes:
        return b"%d" % len(item)

    async def auction(self, item: bytes) -> bytes:
        self.mark("auctions")
        await asyncio.sleep(15)
        return item

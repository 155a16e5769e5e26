"""A Python server that the Java and JavaScript clients call."""

import asyncio
import json
from collections.abc import AsyncIterator

import palm
from palm import RegisteredServer


class Desk(RegisteredServer):
    runs = 0

    @palm.rpc
    def add(self, a: int, b: int = 10) -> int:
        return a + b

    @palm.rpc
    def find(self, name: str = "") -> str | None:
        return name or None

    def headers(self, payload):
        return json.dumps(self.message.headers, ensure_ascii=False).encode()

    async def waits(self, key: str) -> bytes:
        """Return the key's value once it exists."""
        changes = self.astore.watch(key, after=await self.astore.now())
        value = await self.astore.get(key)
        return (await anext(changes)).value if value is None else value

    async def tokens(self, key: str) -> AsyncIterator[str]:
        """Yield a first token, and then the key's value. For the key "varies", each run begins differently."""
        self.runs += 1
        yield f"run {self.runs}" if key == "varies" else "first"
        value = await self.waits(key)
        if value == b"fail":
            raise ValueError("no second token")
        yield value.decode()

    async def endless(self, key: str) -> AsyncIterator[str]:
        try:
            while True:
                yield "again"
                await asyncio.sleep(0.02)
        finally:
            await self.astore.put(key, b"")

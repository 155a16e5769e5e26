"""A server whose functions continue only after the caller has received their previous result."""

import asyncio
import time

import palm
from palm import RegisteredServer


class Chat(RegisteredServer):
    def answer(self, message: bytes):
        for place in range(3):
            said = b"%s %d" % (message, place)
            yield said
            while self.store.get(said.decode()) is None:
                if self.message.cancelled:
                    self.store.put("cancelled", message)
                    return
                time.sleep(0.01)

    async def answer_async(self, message: bytes):
        for place in range(3):
            said = b"%s %d" % (message, place)
            yield said
            while await self.astore.get(said.decode()) is None:
                await asyncio.sleep(0.01)

    @palm.function(process=True)
    def answer_apart(self, message: bytes):
        yield from self.answer(message)

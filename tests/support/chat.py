"""A server whose functions continue only after the caller has received their previous result."""

import asyncio
import time

import palm
from palm import RegisteredServer


class Chat(RegisteredServer):
    def answer(self, message: bytes):
        for index in range(3):
            result = b"%s %d" % (message, index)
            yield result
            while self.store.get(result.decode()) is None:
                if self.message.cancelled:
                    self.store.put("cancelled", message)
                    return
                time.sleep(0.01)

    async def answer_async(self, message: bytes):
        for index in range(3):
            result = b"%s %d" % (message, index)
            yield result
            while await self.astore.get(result.decode()) is None:
                await asyncio.sleep(0.01)

    @palm.function(process=True)
    def answer_in_child(self, message: bytes):
        yield from self.answer(message)

"""A server of coroutines without a concurrency limit, so that one instance holds hundreds of messages."""

import asyncio

from palm import RegisteredServer


class Patient(RegisteredServer):
    async def ask(self, message):
        await asyncio.sleep(0.2)
        return message

    async def ask_long(self, message):
        await asyncio.sleep(2)
        return message

"""A server whose tasks fail in every way."""

import asyncio
import os
import time

import palm


class Doomed(palm.RegisteredServer):
    @palm.rpc
    def succeed(self, seconds: float = 0) -> None:
        time.sleep(seconds)

    @palm.rpc(retries=1, backoff=0.01)
    def fail(self) -> None:
        raise ConnectionError("no mail\nserver")

    @palm.rpc
    def answer(self) -> None:
        raise palm.ApplicationError("no such order", status=404)

    @palm.rpc(timeout=0.1)
    async def hang(self) -> None:
        await asyncio.sleep(60)

    @palm.rpc(process=True)
    def crash(self) -> None:
        os._exit(1)

    @palm.rpc(process=True, at_most_once=True)
    def crash_once(self) -> None:
        os._exit(1)

    @palm.function(process=True)
    def in_child(self, number: int) -> None:
        raise KeyError(number)

    @palm.function(batch=4)
    def in_batch(self, numbers: list[int]) -> list[int]:
        raise KeyError("batch")

    async def in_coroutine(self, number: int) -> None:
        raise KeyError(number)

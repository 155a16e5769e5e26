"""Servers with one function for each way of running user code. A payload's first word says what the function does."""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

import palm
from tests.support.garbage import cycles_with_payloads

SLOW_S = 0.15


class Rejected(palm.ApplicationError):
    pass


def answer(payload: bytes) -> bytes:
    if payload.startswith(b"raise"):
        raise ValueError("cannot be read")
    if payload.startswith(b"reject"):
        raise Rejected("not wanted")
    return payload


def work(payload: bytes) -> bytes:
    time.sleep(SLOW_S * payload.startswith(b"slow"))
    return answer(payload)


async def work_async(payload: bytes) -> bytes:
    await asyncio.sleep(SLOW_S * payload.startswith(b"slow"))
    return answer(payload)


class Paths(palm.RegisteredServer):
    def __init__(self) -> None:
        gc.set_threshold(0)

    def cycles(self, _: bytes) -> list[str]:
        return cycles_with_payloads()

    @palm.function(process=True)
    def cycles_in_child(self, _: bytes) -> list[str]:
        return cycles_with_payloads()

    def plain(self, payload: bytes) -> bytes:
        return work(payload)

    def text(self, payload: str) -> str:
        return work(payload.encode()).decode()

    def undecodable(self, payload: list[int]) -> int:
        return len(payload)

    def bad_result(self, payload: bytes):
        return work(payload).decode()

    async def coroutine(self, payload: bytes) -> bytes:
        return await work_async(payload)

    @palm.function(cancellable=True)
    async def cancellable(self, payload: bytes) -> bytes:
        return await work_async(payload)

    @palm.function(concurrency=2)
    def threads(self, payload: bytes) -> bytes:
        return work(payload)

    @palm.function(process=True)
    def process(self, payload: bytes) -> bytes:
        return work(payload)

    @palm.function(process=True, batch=4)
    def process_batch(self, payloads: list[bytes]) -> list[bytes]:
        return list(map(work, payloads))

    @palm.function(batch=4)
    def batch(self, payloads: list[bytes]) -> list[bytes]:
        return list(map(work, payloads))

    @palm.function(batch=4, bisect=True)
    def bisected(self, payloads: list[bytes]) -> list[bytes]:
        return list(map(work, payloads))

    @palm.function(batch=4)
    async def async_batch(self, payloads: list[bytes]) -> list[bytes]:
        return [await work_async(payload) for payload in payloads]

    @palm.function(batch=4)
    def batch_with_errors(self, payloads: list[bytes]) -> list[bytes | Exception]:
        results: list[bytes | Exception] = []
        for payload in payloads:
            try:
                results.append(work(payload))
            except (ValueError, Rejected) as error:
                results.append(error)
        return results

    @palm.function(batch=4)
    def batch_of_generators(self, payloads: list[bytes]):
        return [map(work, [payload]) for payload in payloads]

    @palm.function(retries=1, backoff=0.001)
    def retries(self, payload: bytes) -> bytes:
        return work(payload)

    @palm.function(retries=1, backoff=0.001, timeout=SLOW_S / 2)
    async def async_retries(self, payload: bytes) -> bytes:
        return await work_async(payload)

    @palm.function(timeout=SLOW_S / 2)
    def timeout(self, payload: bytes) -> bytes:
        return work(payload)

    @palm.function(timeout=SLOW_S / 2)
    async def async_timeout(self, payload: bytes) -> bytes:
        return await work_async(payload)

    def nested(self, payload: bytes) -> bytes:
        return self.call("guarded.plain" if type(self) is Paths else "paths.plain", payload)

    async def async_nested(self, payload: bytes) -> bytes:
        return await self.acall("guarded.coroutine" if type(self) is Paths else "paths.coroutine", payload)

    def generator(self, payload: bytes) -> Iterator[bytes]:
        yield payload
        yield work(payload)

    async def async_generator(self, payload: bytes) -> AsyncIterator[bytes]:
        yield payload
        yield await work_async(payload)

    @palm.function(process=True)
    def process_generator(self, payload: bytes) -> Iterator[bytes]:
        yield payload
        yield work(payload)

    @palm.function(live=True, concurrency=2)
    def live(self, payload: bytes) -> Iterator[bytes]:
        yield payload
        yield work(payload)

    @palm.function(live=True)
    async def async_live(self, payload: bytes) -> AsyncIterator[bytes]:
        yield payload
        yield await work_async(payload)

    def nested_stream(self, payload: bytes) -> Iterator[bytes]:
        yield from self.remote(Guarded.generator, server="guarded" if type(self) is Paths else "paths")(payload)

    async def async_nested_stream(self, payload: bytes) -> AsyncIterator[bytes]:
        async for result in self.aremote(Guarded.generator, server="guarded" if type(self) is Paths else "paths")(
            payload
        ):
            yield result

    def stored(self, payload: bytes) -> bytes:
        self.store.set("payload", payload)
        return work(self.store.get("payload"))

    async def async_stored(self, payload: bytes) -> bytes:
        await self.astore.set("payload", payload)
        return await work_async(await self.astore.get("payload"))


class Guarded(Paths):
    @palm.middleware
    def check(self, call: palm.ServerCall) -> None:
        if "forbidden" in call.headers:
            raise palm.Forbidden("not allowed")

    @palm.middleware
    def around(self, call: palm.ServerCall):
        yield

    @palm.middleware
    def translate(self, call: palm.ServerCall):
        try:
            yield
        except Rejected as error:
            raise LookupError("translated") from error

    @palm.middleware
    def manager(self, call: palm.ServerCall):
        return contextmanager(self.around)(call)


class Parallel(palm.ButterflyServer):
    async def plain(self, payload: bytes) -> bytes:
        return await work_async(payload)


class Scattered(palm.ScatterGatherServer):
    def scatter(self, payload: bytes) -> Iterator[bytes]:
        yield from (payload, payload)

    def plain(self, payload: bytes) -> bytes:
        return work(payload)

    def gather(self, results: list[bytes]) -> bytes:
        return results[0]


class Reduced(palm.ReduceServer):
    def plain(self, left: bytes, right: bytes) -> bytes:
        return work(right)


class Keyed(palm.KeyedServer):
    def key(self, event: bytes) -> str:
        return "only"

    def plain(self, state: bytes | None, event: bytes) -> tuple[bytes, bytes]:
        return event, work(event)


class AsyncKeyed(Keyed):
    async def plain(self, state: bytes | None, event: bytes) -> tuple[bytes, bytes]:
        return event, await work_async(event)

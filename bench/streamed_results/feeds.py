"""The generators of the streaming benchmarks, served by PALM and by grpcio. The previous release imports this too.

Each system has a threaded and an asyncio side. `rows` yields protobuf messages of about 100 bytes, and `blocks` yields
bytes, which neither system has to encode.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from google.protobuf.type_pb2 import Field as Row

import palm

THREADS = 4
TEXT = "x" * 90


def request_for(count: int, *, size_bytes: int = 0, pause_s: float = 0) -> bytes:
    return json.dumps([count, size_bytes, pause_s]).encode()


def rows(request: bytes) -> Iterator[Row]:
    """Yield rows at full speed, or with a pause after each. The name of a paced row is the time of its creation."""
    count, _, pause_s = json.loads(request)
    for number in range(count):
        if pause_s:
            yield Row(name=repr(time.monotonic()), number=number)
            time.sleep(pause_s)
        else:
            yield Row(name=TEXT, number=number)


async def rows_async(request: bytes) -> AsyncIterator[Row]:
    count, _, pause_s = json.loads(request)
    for number in range(count):
        if pause_s:
            yield Row(name=repr(time.monotonic()), number=number)
            await asyncio.sleep(pause_s)
        else:
            yield Row(name=TEXT, number=number)


def blocks(request: bytes) -> Iterator[bytes]:
    count, size_bytes, _ = json.loads(request)
    for _ in range(count):
        yield b"x" * size_bytes


class Feed(palm.RegisteredServer):
    @palm.function(concurrency=THREADS)
    def rows(self, request: bytes) -> Iterator[Row]:
        yield from rows(request)

    async def rows_async(self, request: bytes) -> AsyncIterator[Row]:
        async for row in rows_async(request):
            yield row


def serve_grpc(port: int) -> None:
    handlers = _handlers(lambda request, _: rows(request), lambda request, _: blocks(request))
    server = grpc.server(ThreadPoolExecutor(THREADS), handlers)
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    print(json.dumps(port), flush=True)
    server.wait_for_termination()


def serve_grpc_async(port: int) -> None:
    async def send_rows(request: bytes, context: object) -> AsyncIterator[Row]:
        async for row in rows_async(request):
            yield row

    async def send_blocks(request: bytes, context: object) -> AsyncIterator[bytes]:
        for block in blocks(request):
            yield block

    async def serve() -> None:
        server = grpc.aio.server(handlers=_handlers(send_rows, send_blocks))
        server.add_insecure_port(f"127.0.0.1:{port}")
        await server.start()
        print(json.dumps(port), flush=True)
        await server.wait_for_termination()

    asyncio.run(serve())


def _handlers(send_rows: Callable[..., Any], send_blocks: Callable[..., Any]) -> list[Any]:
    methods: dict[str, Any] = {
        "rows": grpc.unary_stream_rpc_method_handler(send_rows, None, Row.SerializeToString),
        "blocks": grpc.unary_stream_rpc_method_handler(send_blocks),
    }
    return [grpc.method_handlers_generic_handler("Feed", methods)]

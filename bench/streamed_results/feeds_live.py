"""The generators of `bench.streamed_results.feeds` with `live=True`, which the previous release cannot import."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

from google.protobuf.type_pb2 import Field as Row

import palm
from bench.streamed_results.feeds import THREADS, blocks, rows, rows_async


class LiveFeed(palm.RegisteredServer):
    @palm.function(live=True, concurrency=THREADS)
    def rows(self, request: bytes) -> Iterator[Row]:
        yield from rows(request)

    @palm.function(live=True)
    async def rows_async(self, request: bytes) -> AsyncIterator[Row]:
        async for row in rows_async(request):
            yield row

    @palm.function(live=True, concurrency=THREADS)
    def blocks(self, request: bytes) -> Iterator[bytes]:
        yield from blocks(request)

    @palm.function(live=True)
    async def blocks_async(self, request: bytes) -> AsyncIterator[bytes]:
        for block in blocks(request):
            yield block

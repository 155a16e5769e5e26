"""The clients of the streaming benchmarks. Each public generator runs in its own process, and yields a round's figure.

`side` is one of `SIDES`, and `address` is that of PALM's registry or of grpcio's server.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from statistics import median
from typing import Any

import grpc
from google.protobuf.type_pb2 import Field as Row

import palm
from bench.harness.processes import peak_rss_kib
from bench.streamed_results.feeds import request_for

SIDES = ("PALM", "PALM async", "grpcio", "grpc.aio")

GRPC_OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("SingleThreadedUnaryStream", 1),  # experimental; the blocking API is otherwise half as fast
    ("grpc.http2.lookahead_bytes", 16 << 20),  # PALM's largest window, without waiting for gRPC's to grow
]


class Reader(ExitStack):
    """A client of one side, which reads streams of `feeds` and passes each result to a callback."""

    def __init__(self, side: str, address: str) -> None:
        super().__init__()
        self._side = side
        self._runner = self.enter_context(asyncio.Runner())
        self._is_async = side in ("PALM async", "grpc.aio")
        self._client: Any
        if side == "PALM":
            self._client = self.enter_context(palm.Client(address))
        elif side == "grpcio":
            self._client = self.enter_context(grpc.insecure_channel(address, GRPC_OPTIONS))
        else:
            self._client = self._runner.run(self._connect_async(address))
            self.callback(lambda: self._runner.run(self._client.__aexit__(None, None, None)))

    def read(self, function: str, request: bytes, on_result: Callable[[Any], object], streams: int = 1) -> None:
        """Read to the end. Only the asyncio sides can read several streams at once."""
        if self._is_async:
            self._runner.run(self._read_async(function, request, on_result, streams))
            return
        for result in self._open(function, request):
            on_result(result)

    async def _connect_async(self, address: str) -> Any:
        if self._side == "grpc.aio":
            return grpc.aio.insecure_channel(address, GRPC_OPTIONS)
        return await palm.AsyncClient(address).__aenter__()

    async def _read_async(self, function: str, request: bytes, on_result: Callable[[Any], object], count: int) -> None:
        async def read_one() -> None:
            async for result in self._open(function, request):
                on_result(result)

        await asyncio.gather(*(read_one() for _ in range(count)))

    def _open(self, function: str, request: bytes) -> Any:
        has_rows = function == "rows"
        if self._side in ("grpcio", "grpc.aio"):
            return self._client.unary_stream(f"/Feed/{function}", None, Row.FromString if has_rows else None)(request)
        route = f"feed.{function}_async" if self._is_async else f"feed.{function}"
        return self._client.stream(route, request, returns=Row if has_rows else None)


def median_age_ms(side: str, address: str, count: int) -> Iterator[float]:
    """The time from the creation of a row to its arrival, if one is created every 10 ms."""
    ages_s: list[float] = []

    def record_age(row: Row) -> None:
        ages_s.append(time.monotonic() - float(row.name))

    with Reader(side, address) as reader:
        reader.read("rows", request_for(3, pause_s=0.01), record_age)
        while True:
            ages_s.clear()
            reader.read("rows", request_for(count, pause_s=0.01), record_age)
            assert len(ages_s) == count, "a result is missing"
            yield median(ages_s) * 1e3


def rows_per_s(side: str, address: str, count: int, seconds: float, pause_s: float, streams: int) -> Iterator[float]:
    """The rate of `streams` concurrent streams of `count` rows, which are repeated for at least `seconds`."""
    request = request_for(count, pause_s=pause_s)
    with Reader(side, address) as reader:
        reader.read("rows", request_for(1000), id)
        while True:
            begin, total = time.perf_counter(), 0
            while time.perf_counter() - begin < seconds:
                received: list[Row] = []
                reader.read("rows", request, received.append, streams)
                assert len(received) == count * streams, "a result is missing"
                total += len(received)
            yield total / (time.perf_counter() - begin)


def mib_per_s(side: str, address: str, count: int, size_bytes: int) -> Iterator[float]:
    with Reader(side, address) as reader:
        _read_blocks(reader, count // 4, size_bytes)
        while True:
            begin = time.perf_counter()
            _read_blocks(reader, count, size_bytes)
            yield count * size_bytes / (1 << 20) / (time.perf_counter() - begin)


def peak_mib(side: str, address: str, count: int, size_bytes: int) -> Iterator[float]:
    with Reader(side, address) as reader:
        _read_blocks(reader, count, size_bytes)
        yield peak_rss_kib(os.getpid()) / 1024


def hold_idle_streams(side: str, address: str, streams: int) -> None:
    """Open streams that yield one row and then nothing for an hour. Prints a line when each has yielded its row."""
    started: list[Row] = []

    def record_start(row: Row) -> None:
        started.append(row)
        if len(started) == streams:
            print(streams, flush=True)

    with Reader(side, address) as reader:
        reader.read("rows", request_for(2, pause_s=3_600), record_start, streams)


def _read_blocks(reader: Reader, count: int, size_bytes: int) -> None:
    received_bytes = 0

    def add_size(block: bytes) -> None:
        nonlocal received_bytes
        received_bytes += len(block)

    reader.read("blocks", request_for(count, size_bytes=size_bytes), add_size)
    assert received_bytes == count * size_bytes, "a result is missing"

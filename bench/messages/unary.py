"""Unary calls with protobuf messages of about 100 bytes, in PALM and in grpcio, for each kind of function.

Each system has one server process and one client process, and calls the same function. The threaded servers have 16
threads. An `async def` function is called from `AsyncClient`, and compared with `grpc.aio` on both sides.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median
from time import perf_counter, perf_counter_ns
from typing import Any, NamedTuple

import grpc
from google.protobuf.wrappers_pb2 import StringValue

import palm
from bench.harness.figures import Figure, among, by_system
from bench.harness.processes import Fleet
from bench.harness.timing import timed_calls

THREADS = 16
REQUEST = StringValue(value="x" * 100)
NO_PROXY = [("grpc.enable_http_proxy", 0)]


class Workload(NamedTuple):
    figure: str
    function: str
    callers: int


WORKLOADS = (
    Workload("unary_plain", "plain", callers=1),
    Workload("unary_threaded", "threaded", callers=1),
    Workload("unary_async", "awaited", callers=1),
    Workload("unary_threaded_callers", "threaded", callers=THREADS),
    Workload("unary_async_callers", "awaited", callers=THREADS),
)


def answer(request: StringValue) -> StringValue:
    return StringValue(value=request.value)


class Unary(palm.RegisteredServer):
    def plain(self, request: StringValue) -> StringValue:
        return answer(request)

    @palm.function(concurrency=THREADS)
    def threaded(self, request: StringValue) -> StringValue:
        return answer(request)

    async def awaited(self, request: StringValue) -> StringValue:
        return answer(request)


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    for figure, function, callers in WORKLOADS:
        with Fleet() as fleet:
            etcd = fleet.registry()
            fleet.server("unary", etcd, f"{__name__}:Unary")
            style = "async" if function == "awaited" else "blocking"
            address = fleet.announcing(f"{__name__}:serve_grpc_{style}")
            start = partial(fleet.rounds, callers=callers, calls=32 if smoke else 800)
            systems = {
                "PALM": start(f"{__name__}:on_palm_{style}", etcd=etcd, route=f"unary.{function}"),
                "gRPC": start(f"{__name__}:on_grpc_{style}", address=address),
            }
            results = by_system(rounds, systems)
        if callers == 1:
            yield among(figure, "µs (median)", results, "gRPC", "at most")
        else:
            yield among(figure, "calls/s", results, "gRPC", "at least", 2)


# -- clients: each yields the median latency of one caller, or the rate of several ------------------------------------


def on_palm_blocking(etcd: str, route: str, callers: int, calls: int) -> Iterator[float]:
    with palm.Client(etcd) as client:
        yield from _blocking_rounds(partial(client.call, route, returns=StringValue), callers, calls)


def on_grpc_blocking(address: str, callers: int, calls: int) -> Iterator[float]:
    with grpc.insecure_channel(address, NO_PROXY) as channel:
        yield from _blocking_rounds(_stub(channel), callers, calls)


def on_palm_async(etcd: str, route: str, callers: int, calls: int) -> Iterator[float]:
    with asyncio.Runner() as runner:
        client = palm.AsyncClient(etcd)
        try:
            yield from _async_rounds(runner, partial(client.call, route, returns=StringValue), callers, calls)
        finally:
            runner.run(client.aclose())


def on_grpc_async(address: str, callers: int, calls: int) -> Iterator[float]:
    async def connect() -> Any:
        return grpc.aio.insecure_channel(address, NO_PROXY)

    with asyncio.Runner() as runner:
        channel = runner.run(connect())
        try:
            yield from _async_rounds(runner, _stub(channel), callers, calls)
        finally:
            runner.run(channel.close())


def _stub(channel: Any) -> Any:
    return channel.unary_unary("/Unary/Answer", StringValue.SerializeToString, StringValue.FromString)


def _blocking_rounds(call: Callable[[StringValue], object], callers: int, calls: int) -> Iterator[float]:
    def checked_call() -> None:
        assert call(REQUEST) == REQUEST, "the answer is wrong"

    def caller(count: int) -> list[int]:
        return timed_calls(checked_call, count, warm_up=0)

    with ThreadPoolExecutor(callers) as pool:

        def run_round() -> list[list[int]]:
            return list(pool.map(caller, [calls // callers] * callers))

        yield from _figures(run_round)


def _async_rounds(
    runner: asyncio.Runner, call: Callable[[StringValue], Awaitable[object]], callers: int, calls: int
) -> Iterator[float]:
    async def caller(count: int) -> list[int]:
        times_ns = []
        for _ in range(count):
            begin = perf_counter_ns()
            assert await call(REQUEST) == REQUEST, "the answer is wrong"
            times_ns.append(perf_counter_ns() - begin)
        return times_ns

    async def run_round() -> list[list[int]]:
        return await asyncio.gather(*(caller(calls // callers) for _ in range(callers)))

    yield from _figures(lambda: runner.run(run_round()))


def _figures(run_round: Callable[[], list[list[int]]]) -> Iterator[float]:
    run_round()  # warm up
    while True:
        begin = perf_counter()
        times_of_callers = run_round()
        took_s = perf_counter() - begin
        if len(times_of_callers) == 1:
            yield median(times_of_callers[0]) / 1e3
        else:
            yield sum(map(len, times_of_callers)) / took_s


# -- gRPC's servers ---------------------------------------------------------------------------------------------------


def serve_grpc_blocking() -> None:
    server = grpc.server(ThreadPoolExecutor(THREADS), _handlers(lambda request, context: answer(request)))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    print(json.dumps(f"127.0.0.1:{port}"), flush=True)
    server.wait_for_termination()


def serve_grpc_async() -> None:
    async def handle(request: StringValue, context: object) -> StringValue:
        return answer(request)

    async def serve() -> None:
        server = grpc.aio.server(handlers=_handlers(handle))
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        print(json.dumps(f"127.0.0.1:{port}"), flush=True)
        await server.wait_for_termination()

    asyncio.run(serve())


def _handlers(handle: Callable[..., Any]) -> list[Any]:
    method = grpc.unary_unary_rpc_method_handler(handle, StringValue.FromString, StringValue.SerializeToString)
    return [grpc.method_handlers_generic_handler("Unary", {"Answer": method})]

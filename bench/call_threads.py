"""Calls per second from four threads that share a client, as in a threaded web server, compared with gRPC.

The function parses and returns a small JSON document. The threads share one gRPC channel, and its server has four
threads.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import perf_counter

import grpc

import palm
from bench.figures import Figure, among, by_system
from bench.processes import Fleet

THREADS = 4
PAYLOAD = json.dumps({"user": "ann", "items": list(range(20))}).encode()


class Parser(palm.RegisteredServer):
    def parse(self, message: bytes) -> bytes:
        return json.dumps(json.loads(message)).encode()


def measure(*, smoke: bool, rounds: int) -> Figure:
    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("parser", etcd, f"{__name__}:Parser")
        start = partial(fleet.rounds, calls_per_thread=20 if smoke else 600)
        systems = {
            "PALM": start(f"{__name__}:on_palm", etcd=etcd),
            "gRPC": start(f"{__name__}:on_grpc", address=fleet.announcing(f"{__name__}:serve_grpc")),
        }
        return among("call_threads", "calls/s", by_system(rounds, systems), "gRPC", "at least", 1.3)


def on_palm(etcd: str, calls_per_thread: int) -> Iterator[float]:
    with palm.Client(etcd) as client:
        yield from _rates(partial(client.call, "parser.parse"), calls_per_thread)


def on_grpc(address: str, calls_per_thread: int) -> Iterator[float]:
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        yield from _rates(channel.unary_unary("/Parser/Parse", None, None), calls_per_thread)


def serve_grpc() -> None:
    parse = Parser().parse
    handlers = {"Parse": grpc.unary_unary_rpc_method_handler(lambda request, context: parse(request))}
    server = grpc.server(ThreadPoolExecutor(THREADS), [grpc.method_handlers_generic_handler("Parser", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    print(json.dumps(f"127.0.0.1:{port}"), flush=True)
    server.wait_for_termination()


def _rates(call: Callable[[bytes], bytes], calls_per_thread: int) -> Iterator[float]:
    def make_calls(count: int) -> None:
        for _ in range(count):
            assert call(PAYLOAD) == PAYLOAD, "the answer is wrong"

    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(make_calls, [calls_per_thread // 4] * THREADS))  # warm up
        while True:
            begin = perf_counter()
            list(pool.map(make_calls, [calls_per_thread] * THREADS))
            yield THREADS * calls_per_thread / (perf_counter() - begin)

"""No payload, on any of its paths, has to wait for the garbage collector."""

from __future__ import annotations

import asyncio
import gc
import tempfile
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

import aiohttp
import grpc
import pytest

import palm
from tests.gateway.conftest import Served as Gateway
from tests.gateway.test_grpc import Stub, address, message
from tests.gateway.test_stream import WebSocketClient
from tests.support import garbage, payload_paths
from tests.support.cluster import Cluster, wait_until
from tests.support.forking_cluster import forking_cluster
from tests.support.garbage import PAYLOAD_BYTES, cycles_with_payloads
from tests.support.payload_paths import SLOW_S

FUNCTIONS = (
    *("plain", "text", "undecodable", "bad_result", "coroutine", "cancellable", "threads", "process", "process_batch"),
    *("batch", "bisected", "async_batch", "batch_with_errors", "retries", "async_retries", "timeout", "async_timeout"),
    *("batch_of_generators", "nested", "async_nested", "stored", "async_stored"),
)
GENERATORS = (
    "generator",
    "async_generator",
    "process_generator",
    "live",
    "async_live",
    "nested_stream",
    "async_nested_stream",
)
OK, RAISE, REJECT, SLOW = (word.ljust(PAYLOAD_BYTES) for word in (b"ok", b"raise", b"reject", b"slow"))
CASES = (
    ("paths.plain", OK, {}),
    ("paths.plain", RAISE, {}),
    ("paths.plain", REJECT, {}),
    ("paths.plain", OK, {"returns": int}),
    ("paths.plain", SLOW, {"timeout": SLOW_S / 3}),
    ("paths.plain", SLOW, {"deadline": SLOW_S / 3}),
    ("paths.generator", OK, {}),
    ("paths.generator", RAISE, {}),
    ("paths.live", RAISE, {}),
    ("paths.missing", OK, {}),
    ("nobody.plain", OK, {"timeout": SLOW_S / 3}),
)
"""A route, a payload and options for each way in which a message can end."""


class Served(NamedTuple):
    cluster: Cluster
    client: palm.Client
    options: dict[str, str]
    url: str
    gateway_socket: str
    grpc_address: str


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with forking_cluster() as cluster, tempfile.TemporaryDirectory() as folder:
        options = {"journal": f"sqlite:///{folder}/journal.db"}
        for name in "Paths", "Guarded":
            cluster.serve("--journal", options["journal"], script=f"{payload_paths.__file__}:{name}")
        arguments = "gateway", "--port", "0", "--grpc-port", "0", "--journal", options["journal"]
        running = cluster.start(f"{folder}/gc", *arguments, script=garbage.__file__)
        line = running.wait_for("serves at")
        url = line.partition("serves at ")[2].split()[0].rstrip("/")
        with palm.Client(cluster.endpoint, **options) as client:
            yield Served(
                cluster,
                client,
                options | {"etcd": cluster.endpoint},
                url,
                f"{folder}/gc",
                address(Gateway(cluster, running, url)),
            )


@pytest.fixture(autouse=True)
def without_collector() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def attempt(operation: Callable[..., object], *arguments: object, **options: object) -> None:
    with suppress(palm.PalmError):
        result = operation(*arguments, **options)
        if isinstance(result, Iterator):
            list(result)


def cycles_of(client: palm.Client, server: str) -> list[str]:
    client.call(f"{server}.plain", b"slow")  # ends after the functions whose callers have left
    functions = "cycles", "cycles_in_child"
    return [cycle for name in functions for cycle in client.call(f"{server}.{name}", b"", returns=list[str])]


def assert_none(cycles: list[str]) -> None:
    assert not cycles, "\n".join(f"cycle: {cycle}" for cycle in cycles)


def around(call: palm.ClientCall) -> Iterator[None]:
    try:
        yield
    except palm.ApplicationError as error:
        raise palm.BadRequest("translated") from error


def test_cycle_is_found() -> None:
    cycle = [OK]
    cycle.append(cycle)
    del cycle
    assert cycles_with_payloads() == ["list"]


@pytest.mark.parametrize("server", ["paths", "guarded"])
@pytest.mark.parametrize("function", FUNCTIONS + GENERATORS)
def test_worker_frees_payloads(served: Served, server: str, function: str) -> None:
    client, route = served.client, f"{server}.{function}"
    send = client.stream if function in GENERATORS else client.call
    for payload in OK, RAISE, REJECT, SLOW:
        attempt(send, route, payload)
    attempt(send, route, OK, headers={"forbidden": "yes"})
    attempt(send, route, SLOW, deadline=SLOW_S / 3)
    attempt(send, route, SLOW, timeout=SLOW_S / 3)
    attempt(client.map, [OK, RAISE, OK, REJECT], route, errors="yield")
    attempt(client.map, [OK, RAISE], [route, route], errors="yield")
    attempt(next, client.map([OK, SLOW, SLOW, SLOW], route, ordered=True))
    if function in GENERATORS:
        attempt(next, client.stream(route, SLOW))
    assert_none(cycles_of(client, server))


def test_idle_worker_frees_the_last_result_of_a_client_that_has_left(served: Served) -> None:
    """The worker has prepared the client's next call, which never comes."""
    with palm.Client(**served.options) as client:
        for _ in range(5):
            client.call("paths.plain", OK)
    assert_none(cycles_of(served.client, "paths"))


@pytest.mark.parametrize("function", ["plain", "coroutine", "process", "batch", "retries", "async_timeout"])
def test_tasks_free_payloads(served: Served, function: str) -> None:
    client, route = served.client, f"guarded.{function}"
    cancelled = client.enqueue(route, SLOW)
    for task in client.enqueue(route, OK), *client.enqueue_many(route, [RAISE, REJECT, SLOW]):
        cancelled.cancel()
        attempt(task.result, timeout=30)
    del task, cancelled
    assert_none(cycles_of(client, "guarded") + cycles_with_payloads())


@pytest.mark.parametrize("kind", ["Parallel", "Scattered", "Reduced", "Keyed", "AsyncKeyed"])
def test_other_kinds_of_server_and_named_jobs_free_payloads(served: Served, kind: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        arguments = "run", f"{payload_paths.__file__}:{kind}", "--name", kind
        served.cluster.start(f"{folder}/gc", *arguments, script=garbage.__file__).wait_for("serves at")
        served.client.run(f"{kind}-good", [OK] * 4, f"{kind}.plain")
        with pytest.raises(palm.TooManyFailures):
            served.client.run(f"{kind}-bad", [OK, RAISE, OK, REJECT], f"{kind}.plain")
        assert_none(garbage.ask(f"{folder}/gc") + cycles_with_payloads())


def submit(client, payloads, route: str, timeout: float | None = None, **options: object):
    return client.submit(client.job(payloads, route, **options), timeout=timeout)


def wait_for_jobs_to_be_freed(client: palm.Client | palm.AsyncClient) -> None:
    """A job that stores a raised error is never freed, because the error's traceback refers to the job's iterator."""
    wait_until(lambda: not client._core.jobs, 10, lambda: f"{len(client._core.jobs)} jobs remain")


def raise_first_error(outcomes: Iterator[palm.Outcome]) -> None:
    for outcome in outcomes:
        if outcome.error:
            try:
                raise outcome.error
            finally:
                del outcome


def send_with_client(client: palm.Client, how: str, route: str, payload: bytes, options: dict) -> None:
    if how in ("call", "stream"):
        attempt(getattr(client, how), route, payload, **options)
    elif how == "outcomes":
        attempt(submit(client, [payload] * 2, route, **options).outcomes)
    elif how == "raised outcome":
        attempt(raise_first_error, submit(client, [payload] * 2, route, **options).outcomes())
    elif how == "errors as results":
        attempt(submit, client, [payload] * 2, route, errors="yield", **options)
    elif how == "unread stream":
        attempt(lambda: next(client.stream(route, payload, **options)))
    else:
        attempt(submit, client, iter([payload] * 2) if how == "iterator" else [payload] * 2, route, **options)


@pytest.mark.parametrize("middleware", [[], [around]], ids=["plain", "middleware"])
@pytest.mark.parametrize(
    "how", ["call", "stream", "unread stream", "list", "iterator", "outcomes", "raised outcome", "errors as results"]
)
def test_client_frees_payloads(served: Served, how: str, middleware: list) -> None:
    with palm.Client(**served.options, middleware=middleware) as client:
        for case in CASES:
            send_with_client(client, how, *case)
        wait_for_jobs_to_be_freed(client)
        assert_none(cycles_with_payloads())


async def twice(payload: bytes) -> AsyncIterator[bytes]:
    yield payload
    yield payload


async def send_with_async_client(client: palm.AsyncClient, how: str, route: str, payload: bytes, options: dict) -> None:
    with suppress(palm.PalmError, TimeoutError):
        if how == "call":
            await client.call(route, payload, **options)
        elif how == "cancelled call":
            async with asyncio.timeout(SLOW_S / 4):
                await client.call(route, payload, **options)
        elif how == "task":
            await (await client.enqueue(route, payload)).result(timeout=SLOW_S)
        elif how in ("list", "async iterator"):
            source = [payload] * 2 if how == "list" else twice(payload)
            [result async for result in submit(client, source, route, **options)]
        else:
            async with asyncio.timeout(SLOW_S / 4 if how == "cancelled stream" else None):
                [result async for result in client.stream(route, payload, **options)]


@pytest.mark.parametrize("middleware", [[], [around]], ids=["plain", "middleware"])
@pytest.mark.parametrize(
    "how", ["call", "cancelled call", "stream", "cancelled stream", "list", "async iterator", "task"]
)
def test_async_client_frees_payloads(served: Served, how: str, middleware: list) -> None:
    async def main() -> list[str]:
        async with palm.AsyncClient(**served.options, middleware=middleware) as client:
            for case in CASES:
                await send_with_async_client(client, how, *case)
            await client.call("paths.plain", b"slow")
            await asyncio.to_thread(wait_for_jobs_to_be_freed, client)
            return cycles_with_payloads()

    assert_none(asyncio.run(main()))


def post(url: str, payload: bytes, timeout_s: float = 30) -> None:
    with suppress(urllib.error.HTTPError, TimeoutError), urllib.request.urlopen(url, payload, timeout_s) as response:
        response.read()


@pytest.mark.parametrize("how", ["call", "stream", "job", "enqueue"])
def test_gateway_frees_payloads(served: Served, how: str) -> None:
    for route, payload, options in CASES:
        post(f"{served.url}/{how}/{route}?timeout={options.get('timeout', 30)}", payload)
    post(f"{served.url}/{how}/paths.plain", SLOW, SLOW_S / 3)
    post(f"{served.url}/call/paths.plain", b"slow")
    assert_none(garbage.ask(served.gateway_socket))


async def send_over_websocket(served: Served, route: str, payload: bytes, timeout_us: int) -> None:
    async with aiohttp.ClientSession() as session, session.ws_connect(f"{served.url}/stream") as socket:
        for kind in {}, {"call": True}, {"stream": True}:
            await WebSocketClient(socket).job([payload], route, timeout_us=timeout_us, **kind)


async def send_over_grpc(served: Served, route: str, payload: bytes, timeout_us: int) -> None:
    request = message(payload, route, timeout_us=timeout_us)
    async with grpc.aio.insecure_channel(served.grpc_address) as channel:
        with suppress(grpc.aio.AioRpcError):
            await Stub(channel).call(request)
        with suppress(grpc.aio.AioRpcError):
            [result async for result in Stub(channel).job(iter([request]))]


@pytest.mark.parametrize("send", [send_over_websocket, send_over_grpc])
def test_gateway_frees_payloads_of_client_libraries(served: Served, send: Callable) -> None:
    for route, payload, options in CASES:
        asyncio.run(send(served, route, payload, int(options.get("timeout", 30) * 1e6)))
    post(f"{served.url}/call/paths.plain", b"slow")
    assert_none(garbage.ask(served.gateway_socket))

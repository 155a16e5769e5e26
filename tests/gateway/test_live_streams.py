"""Live streams through the gateway: over HTTP, its WebSocket protocol and a gRPC stub."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPResponse, IncompleteRead
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import grpc
import pytest
from aiohttp import WSCloseCode, WSMsgType

from palm.gateway.live_streams import WINDOW_BYTES, WINDOW_RESULTS
from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_stream import WebSocketClient, connected
from tests.gateway.ticker import Feed
from tests.support.aio import in_loop
from tests.support.cluster import cluster, wait_until

TICKER = str(Path(__file__).with_name("ticker.py"))
ENDLESS = 10**9
MAX_AHEAD = 800
"""Results of 50 kB: the largest window of a stream, the gateway's own, and the buffers of the sockets."""


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with cluster() as made:
        made.serve()
        made.serve(script=TICKER)
        yield gateway(made, "--grpc-port", "0")


def post(served: Served, path: str, body: str, headers: dict[str, str] | None = None) -> HTTPResponse:
    request = Request(served.url + path, body.encode(), headers or {})
    return build_opener(ProxyHandler({})).open(request, timeout=60)


def stream(served: Served, feed: Feed, headers: dict[str, str] | None = None) -> HTTPResponse:
    return post(served, "/stream/ticker.numbers", feed.request, headers)


def values(lines) -> list:
    """Return the number in each line, or the name of its error."""
    return [int(line["text"]) if "text" in line else line["error"]["error"] for line in map(json.loads, lines)]


def until_closed(feed: Feed) -> None:
    wait_until(lambda: feed.is_closed, 30, lambda: "the generator is still open")


def channel_to(served: Served) -> grpc.Channel:
    address = served.gateway.output.partition("by gRPC at ")[2].split()[0]
    return grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)])


@pytest.mark.parametrize(("ending", "statuses"), [("return", []), ("raise", [500]), ("answer", [409])])
def test_http_reader_gets_each_result_and_then_the_error(served: Served, tmp_path: Path, ending, statuses) -> None:
    with stream(served, Feed(tmp_path, 10_000, ending=ending)) as response:
        lines = response.readlines()
    assert values(lines[:10_000]) == list(range(10_000))
    assert [json.loads(line)["error"]["status"] for line in lines[10_000:]] == statuses


def test_generator_waits_for_an_http_reader_and_is_closed_when_it_leaves(served: Served, tmp_path: Path) -> None:
    feed = Feed(tmp_path, ENDLESS, 50_000)
    with stream(served, feed) as response:
        assert feed.results_when_stalled() < MAX_AHEAD
        assert values(response.readline() for _ in range(1_000)) == list(range(1_000))
    until_closed(feed)


def test_only_the_request_s_own_timeout_limits_silence(served: Served, tmp_path: Path) -> None:
    """The gateway's default still applies to an ordinary stream, whose failure shows that the time has passed."""
    impatient, feed = gateway(served.cluster, "--timeout", "0.5"), Feed(tmp_path, 1, ending="wait")
    post(impatient, "/stream/ticker.ordinary", "0", {"Palm-Timeout": "30"}).read()
    with stream(impatient, feed) as response:
        assert values([response.readline()]) == [0]
        for _ in range(2):
            assert "WaitTimeout" in timeout_of_ordinary_stream(impatient)
        assert not feed.is_closed
    until_closed(feed)
    with stream(impatient, Feed(tmp_path, 1, ending="wait"), {"Palm-Timeout": "2"}) as response:
        assert values(response) == [0, "WaitTimeout"]
    impatient.gateway.kill()


def timeout_of_ordinary_stream(served: Served) -> str:
    try:
        return post(served, "/stream/ticker.ordinary", "1.5").read().decode()
    except HTTPError as error:  # it waited behind the one before it
        return error.read().decode()


@pytest.mark.parametrize("route", ["call", "job"])
def test_other_routes_refuse_a_live_function(served: Served, tmp_path: Path, route: str) -> None:
    feed = Feed(tmp_path, 1)
    with pytest.raises(HTTPError) as refused:
        post(served, f"/{route}/ticker.numbers", feed.request)
    assert "live=True" in refused.value.read().decode() and feed.runs == 0


def test_stopping_gateway_ends_live_streams_with_fate_unknown(served: Served, tmp_path: Path) -> None:
    """This holds before and after the first result, and over gRPC. A stalled reader does not delay the exit."""
    stopping = gateway(served.cluster, "--drain", "2", "--grpc-port", "0")
    folders = [tmp_path / str(number) for number in range(5)]
    for folder in folders:
        folder.mkdir()
    idle, text, stub = (Feed(folder, 1, ending="wait") for folder in folders[:3])
    silent, stalled = Feed(folders[3], 0, ending="wait"), Feed(folders[4], ENDLESS, 50_000)

    def stop_once_silent_feed_runs() -> None:
        wait_until(lambda: silent.runs == 1, 30, lambda: "the generator has not started")
        stopping.gateway.interrupt()

    with (
        stream(stopping, idle) as lines,
        stream(stopping, text, {"Accept": "text/plain"}) as plain,
        stream(stopping, stalled),
        channel_to(stopping) as channel,
        ThreadPoolExecutor(1) as pool,
    ):
        messages = channel.unary_stream("/Ticker/Numbers")(stub.request.encode())
        assert next(messages) == b"0"
        pool.submit(stop_once_silent_feed_runs)
        with pytest.raises(HTTPError) as before_first:
            stream(stopping, silent)
        assert (before_first.value.status, json.load(before_first.value)["error"]) == (502, "FateUnknown")
        assert values(lines) == [0, "FateUnknown"]
        with pytest.raises(IncompleteRead):
            plain.read()
        with pytest.raises(grpc.RpcError):
            next(messages)
        assert pb.Error.FromString(dict(messages.trailing_metadata())["palm-error-bin"]).name == "FateUnknown"
        assert stopping.gateway.wait() == 0
    for feed in (idle, text, stub, silent, stalled):
        until_closed(feed)
        assert feed.runs == 1


def test_generator_waits_for_a_grpc_stub_and_is_closed_when_it_cancels(served: Served, tmp_path: Path) -> None:
    feed = Feed(tmp_path, ENDLESS, 50_000)
    with channel_to(served) as channel:
        messages = channel.unary_stream("/Ticker/Numbers")(feed.request.encode())
        assert feed.results_when_stalled() < MAX_AHEAD
        assert [int(next(messages)) for _ in range(1_000)] == list(range(1_000))
        messages.cancel()
        until_closed(feed)


async def begin(client: WebSocketClient, feed: Feed, job: int = 1, **options: object) -> None:
    fields = {"route": ["ticker.numbers"], "call": True, "stream": True, "accepts_live": True} | options
    await client.send(job, begin=pb.Begin(**fields), payload=[feed.request.encode()])


async def next_of_stream(client: WebSocketClient) -> pb.Down:
    while (down := await client.receive()).job != 1:
        assert down == pb.Down()
    return down


@pytest.mark.parametrize("size", [0, 50_000, 3 << 20])
@in_loop
async def test_websocket_gets_one_window_until_it_acknowledges(served: Served, tmp_path: Path, size: int) -> None:
    """Meanwhile, its other jobs continue."""
    feed = Feed(tmp_path, ENDLESS, size)
    async with connected(served) as client:
        await begin(client, feed)
        assert await next_of_stream(client) == pb.Down(job=1, live=True)
        first = 0
        for _ in range(2):
            batches: list[list[bytes]] = []
            results: list[bytes] = []
            while len(results) < WINDOW_RESULTS and sum(map(len, results)) < WINDOW_BYTES:
                batches.append((await next_of_stream(client)).payload[:])
                results += batches[-1]
            assert list(map(int, results)) == list(range(first, first + len(results)))
            assert len(results) <= WINDOW_RESULTS and sum(map(len, results[:-1])) < WINDOW_BYTES
            assert await client.receive() == pb.Down()  # a keepalive, and no further result
            await client.send(2, begin=pb.Begin(route=["letters.shout"], call=True), payload=[b"x"])
            while (down := await client.receive()) == pb.Down():
                pass
            assert (down.job, down.payload) == (2, [b"X"])
            first += len(results)
            await client.send(taken=len(batches))
        await client.send(cancel=True)
        await asyncio.to_thread(until_closed, feed)


@in_loop
async def test_busy_live_streams_do_not_starve_an_ordinary_stream(served: Served, tmp_path: Path) -> None:
    """The link is slow, and their windows hold more than its buffers, so they always have something to send."""
    async with connected(served) as client:
        for job in range(2, 14):
            await begin(client, Feed(tmp_path, ENDLESS, 70_000), job)
        for count in range(1_500):
            if count == 200:
                await client.send(begin=pb.Begin(route=["ticker.ordinary"], call=True, stream=True), payload=[b"0"])
            down = await client.receive()
            if down.over:
                break
            if down.job > 1 and down.payload:
                await client.send(down.job, taken=1)
            await asyncio.sleep(0.003)
    assert down == pb.Down(job=1, over=True)


@in_loop
async def test_idle_stream_releases_the_memory_of_consumed_results(served: Served, tmp_path: Path) -> None:
    """Each feed starts with a snapshot, and together these exceed the gateway's memory."""
    small = gateway(served.cluster, "--buffer-memory", "64")
    async with connected(small) as client:
        for job in range(1, 20):
            await begin(client, Feed(tmp_path, 1, 4 << 20, "wait"), job)
            while not (down := await client.receive()).payload:
                assert not down.over, down.error.text
            assert (down.job, int(down.payload[0][:10])) == (job, 0)
            await client.send(job, taken=1)
    small.gateway.kill()


@pytest.mark.parametrize(
    ("options", "text"), [({"accepts_live": False}, "upgrade"), ({"again": [0]}, "may or may not have run")]
)
@in_loop
async def test_websocket_cannot_repeat_a_live_stream(served: Served, tmp_path: Path, options, text) -> None:
    """A client tries to if it does not support live streams, or was not yet told that this one is live."""
    feed = Feed(tmp_path, 1)
    async with connected(served) as client:
        await begin(client, feed, **options)
        down = await client.receive()
    assert down.over and text in down.error.text and feed.runs == 0


@in_loop
async def test_acknowledging_unsent_results_closes_the_websocket(served: Served, tmp_path: Path) -> None:
    async with connected(served) as client:
        await begin(client, Feed(tmp_path, 0, ending="wait"))
        assert (await client.receive()).live
        await client.send(taken=1)
        while (message := await client.socket.receive()).type == WSMsgType.BINARY:
            pass
    assert message.data == WSCloseCode.POLICY_VIOLATION and "acknowledged" in message.extra

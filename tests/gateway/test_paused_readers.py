"""Readers that pause their live streams hold up only themselves, over each of the gateway's protocols."""

from __future__ import annotations

import asyncio
import json
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from types import SimpleNamespace

import grpc.aio
import pytest
from aiohttp import ClientSession, TCPConnector

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import Overloaded
from palm.gateway.live_share import LiveShare
from palm.gateway.live_streams import WINDOW_BYTES, LiveWriter
from palm.gateway.memory import KIB, MIB, MemoryBudget
from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_grpc import address
from tests.gateway.test_live_streams import TICKER, post
from tests.gateway.test_memory import memory_mib
from tests.gateway.test_stream import connected
from tests.support.aio import in_loop
from tests.support.cluster import cluster


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with cluster() as made:
        made.serve()
        made.serve(script=TICKER)
        yield gateway(made, "--grpc-port", "0")


@pytest.fixture
def small(served: Served) -> Iterator[Served]:
    """A gateway with 32 MiB for live streams."""
    started = gateway(served.cluster, "--grpc-port", "0", "--buffer-memory", "64")
    yield started
    started.gateway.kill()


@asynccontextmanager
async def over_http(served: Served):
    """Yield a function that makes a reader of `ticker.flood`. A reader yields numbers, or raises Overloaded."""

    def small_socket(info) -> socket.socket:
        made = socket.socket(*info[:3])
        made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KIB)
        return made

    async def read(size: int) -> AsyncIterator[int]:
        async with http.post(f"{served.url}/stream/ticker.flood", data=str(size), headers=text) as response:
            if response.status != 200:
                assert (response.status, response.headers["Retry-After"]) == (503, "1")
                raise Overloaded(json.loads(await response.read())["detail"])
            while True:
                yield int((await response.content.readexactly(size))[:20])

    text = {"Accept": "text/plain"}
    async with ClientSession(connector=TCPConnector(limit=0, socket_factory=small_socket)) as http:
        yield read


@asynccontextmanager
async def over_websocket(served: Served):
    inboxes: dict[int, asyncio.Queue[pb.Down]] = defaultdict(asyncio.Queue)

    async def receive() -> None:
        while True:
            down = await client.receive()
            inboxes[down.job].put_nowait(down)

    async def read(size: int) -> AsyncIterator[int]:
        inbox = inboxes[job := len(inboxes) + 1]
        begin = pb.Begin(route=["ticker.flood"], call=True, stream=True, accepts_live=True)
        await client.send(job, begin=begin, payload=[b"%d" % size])
        while not (down := await inbox.get()).over:
            for result in down.payload:
                yield int(result[:20])
            if down.payload:
                await client.send(job, taken=1)
        assert (down.error.name, down.error.definite) == ("Overloaded", True)
        raise Overloaded(down.error.text)

    async with connected(served) as client, asyncio.TaskGroup() as group:
        receiving = group.create_task(receive())
        yield read
        receiving.cancel()


@asynccontextmanager
async def over_grpc(served: Served):
    async def read(size: int) -> AsyncIterator[int]:
        try:
            async for result in channel.unary_stream("/Ticker/Flood")(b"%d" % size):
                yield int(result[:20])
        except grpc.aio.AioRpcError as error:
            assert error.code() == grpc.StatusCode.UNAVAILABLE
            raise Overloaded(error.details()) from None

    options = [("grpc.enable_http_proxy", 0), ("grpc.http2.bdp_probe", 0), ("grpc.max_receive_message_length", -1)]
    async with grpc.aio.insecure_channel(address(served), options) as channel:
        yield read


each_protocol = pytest.mark.parametrize("protocol", [over_websocket, over_http, over_grpc])


def progress(served: Served) -> list[int]:
    """Return how many generators have started, and how many bytes they have yielded."""
    return list(map(int, post(served, "/call/ticker.progress", "").read().split()))


async def until_stalled(served: Served) -> None:
    before = None
    while before != (before := await asyncio.to_thread(progress, served)):
        await asyncio.sleep(0.5)


async def assert_continues(reader: AsyncIterator[int], count: int, first: int = 1) -> None:
    assert [await anext(reader) for _ in range(count)] == list(range(first, first + count))


@each_protocol
@in_loop
async def test_windows_shrink_so_that_paused_readers_leave_room_for_all(small: Served, protocol) -> None:
    """The streams open at the same moment, and their full windows would be twelve times their share."""
    async with protocol(small) as read:
        before_mib = memory_mib(small, "VmRSS")
        paused = [read(64 * KIB) for _ in range(100)]
        assert await asyncio.gather(*map(anext, paused)) == [0] * 100
        await until_stalled(small)
        assert memory_mib(small, "VmHWM") - before_mib < 128
        await assert_continues(read(64 * KIB), 200, first=0)
        for reader in paused[0], paused[-1]:
            await assert_continues(reader, 200)


@each_protocol
@in_loop
async def test_full_share_refuses_only_new_live_streams(small: Served, protocol) -> None:
    """Their generators do not start. Open streams are not ended, although together they exceed twice the budget."""
    async with AsyncExitStack() as leaving:
        read = await leaving.enter_async_context(protocol(small))
        paused = [read(8 * MIB) for _ in range(17)]
        first_results = await asyncio.gather(*map(anext, paused), return_exceptions=True)
        assert all(result == 0 or isinstance(result, Overloaded) for result in first_results)
        await until_stalled(small)
        started, _ = progress(small)
        with pytest.raises(Overloaded, match="live streams.*--buffer-memory"):
            await anext(read(20))
        assert progress(small)[0] == started
        assert post(small, "/stream/ticker.greet", "").read() == b'{"text":"hello"}\n'
        assert post(small, "/call/letters.pid", "x" * (30 * MIB)).status == 200
        assert post(small, "/job/letters.shout", "a", {"Accept": "text/plain"}).read() == b"A\n"
        assert post(small, "/stream/ticker.ordinary", "0").read() == b'{"text":"0"}\n'
        await assert_continues(paused[first_results.index(0)], 6)
    async with asyncio.timeout(60), protocol(small) as read:
        while isinstance((await asyncio.gather(anext(read(20)), return_exceptions=True))[0], Overloaded):
            await asyncio.sleep(0.1)  # until the gateway has noticed that the readers have left


@pytest.mark.parametrize("at_once", [1_000, pytest.param(1, marks=pytest.mark.long)])
@in_loop
async def test_thousand_paused_readers_fit_the_default_budget(served: Served, at_once: int) -> None:
    """If they open one after another, the early ones have time to fill large windows."""
    async with over_websocket(served) as read:
        paused = [read(16 * KIB) for _ in range(1_000)]
        for first in range(0, 1_000, at_once):
            assert await asyncio.gather(*map(anext, paused[first : first + at_once])) == [0] * at_once
        await until_stalled(served)
        await assert_continues(read(20), 10_000, first=0)
        await assert_continues(paused[-1], 100)


class Runner:
    """Stands in for the job of a live stream."""

    ledger = SimpleNamespace(sent=0)

    def __init__(self, function: str = "feed") -> None:
        self.route = (function,)

    def fail_source(self, error: Overloaded) -> None:
        raise error

    def when_live(self, callback) -> None:
        if callback is not None:
            callback()

    def report_live_read(self, count: int, size_bytes: int, limit_bytes: int) -> None:
        self.window_bytes = limit_bytes


async def window_after(share: LiveShare, count: int, size: int) -> int:
    """Pass results through a stream, and return the window that its instance is then given."""
    results = (bytes(size),) * count
    share.on_received(results)
    for result in results:
        share.on_sent(result)
    await asyncio.sleep(0)
    return share._runner.window_bytes


@pytest.mark.parametrize(("count", "size"), [(1, 64 * KIB), (512, 10)])
@in_loop
async def test_fast_reader_gets_a_large_window_among_quiet_feeds(count: int, size: int, monkeypatch) -> None:
    budget, now_s = MemoryBudget(256 * MIB), 0.0
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now_s)

    def new_share() -> LiveShare:
        return LiveShare(budget, budget.reservation(), Runner(), 0)

    with ExitStack() as leaving:
        feeds = [leaving.enter_context(new_share()) for _ in range(500)]
        for _ in range(10):
            now_s += 1
            assert await window_after(feeds[-1], count, size) == 32 * KIB
        for _ in range(3):  # an export that has ended leaves its place to the next
            with new_share() as export:
                windows = [await window_after(export, count, size) for _ in range(4)]
                assert windows[-1] > 2 * MIB
        # If most feeds have a burst and then pause, their windows must still leave room.
        windows = [await window_after(feed, 4 * count, size) for feed in feeds[100:]]
        assert sum(windows) < budget.live_limit_bytes // 4


class Streams(ExitStack):
    """Opens live streams in the default budget, and ends them with the `with` block."""

    def __init__(self) -> None:
        super().__init__()
        self.budget = MemoryBudget(256 * MIB)

    def open(self, function: str = "feed", *, payload_bytes: int = 0, unread_bytes: int = 0) -> LiveShare:
        share = self.enter_context(LiveShare(self.budget, self.budget.reservation(), Runner(function), payload_bytes))
        share.on_received((bytes(unread_bytes),))
        return share


async def round_trips(share: LiveShare, total_bytes: int, part_bytes: int = 16 * KIB) -> int:
    """Send results to a reader that keeps up, and return how many windows that takes."""
    trips = 0
    while total_bytes > 0:
        count = -(-min(share.window_bytes, total_bytes) // part_bytes)
        share._runner.window_bytes = share.window_bytes
        await window_after(share, count, part_bytes)
        total_bytes -= count * part_bytes
        trips += 1
    return trips


@pytest.mark.parametrize(
    ("snapshot_kib", "part_kib", "max_trips"), [(300, 300, 20), (300, 16, 20), (8_192, 8_192, 20), (1_024, 64, 70)]
)
@in_loop
async def test_export_leaves_idle_snapshots_behind(snapshot_kib: int, part_kib: int, max_trips: int) -> None:
    """The smallest window would need 256 round trips to the instance. All windows together still fit the share."""
    with Streams() as streams:
        feeds = [streams.open() for _ in range(500)]
        for feed in feeds[:200]:
            await round_trips(feed, snapshot_kib * KIB, part_kib * KIB)
        export = streams.open("export")
        assert await round_trips(export, 8 * MIB) <= max_trips
        assert export.window_bytes > 2 * MIB
        assert sum(feed.window_bytes for feed in feeds) < streams.budget.live_limit_bytes
    assert not any(streams.budget.fast_streams.values())


@in_loop
async def test_windows_fit_the_share_if_ever_longer_snapshots_fill_every_level() -> None:
    with Streams() as streams:
        feeds = [streams.open() for _ in range(800)]
        for index, feed in enumerate(feeds):
            for _ in range(1 << index // 100):
                await window_after(feed, 1, max(256 * KIB, feed.window_bytes))
        assert sum(feed.window_bytes for feed in feeds) < streams.budget.live_limit_bytes


@in_loop
async def test_fast_websocket_reader_has_its_whole_window_among_snapshots() -> None:
    with Streams() as streams:
        feeds = [streams.open() for _ in range(500)]
        for feed in feeds[-100:]:
            await window_after(feed, 1, 300 * KIB)
        writer = LiveWriter(1, lambda message: None, lambda: asyncio.sleep(0), feeds[-1])
        await asyncio.wait_for(writer.write(bytes(WINDOW_BYTES - 1)), 30)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(writer.write(b"x"), 0.01)


def test_full_share_admits_the_functions_that_hold_little_of_it() -> None:
    with Streams() as streams:
        for _ in range(16):
            streams.open("download", unread_bytes=8 * MIB)
        streams.open("video", unread_bytes=30 * MIB)
        for function, payload_bytes in ("download", 0), ("video", 0), ("chat", 5 * MIB):
            with pytest.raises(Overloaded):
                streams.open(function, payload_bytes=payload_bytes)
        assert streams.open("chat").is_open
    assert streams.budget.function_bytes.total() == streams.budget.reserve_bytes.total() == 0


def test_reserve_is_limited_and_takes_no_room_from_the_share() -> None:
    with Streams() as streams:
        download = streams.open("download", unread_bytes=128 * MIB)
        before_bytes = streams.budget.live_bytes
        for number in range(3_000):
            with suppress(Overloaded):
                streams.open(f"chat{number % 10}")
        assert streams.budget.live_bytes - before_bytes == 16 * MIB
        download.__exit__()
        streams.open("download", unread_bytes=127 * MIB)
        assert streams.open("download").is_open


@pytest.mark.parametrize("limit_mib", [64, 80, 256])
@in_loop
async def test_largest_payload_fits_however_much_live_streams_hold(limit_mib: int) -> None:
    budget = MemoryBudget(limit_mib * MIB, max_wait_s=0)
    budget.hold_live(10 * budget.limit_bytes)
    await budget.reservation().reserve(MAX_PAYLOAD_BYTES)
    await budget.reservation().reserve_window()


@in_loop
async def test_waiting_request_gets_the_memory_that_a_live_stream_releases() -> None:
    budget = MemoryBudget(128 * MIB)
    budget.hold_live(64 * MIB)
    await budget.reservation().reserve(MAX_PAYLOAD_BYTES)
    waiting = asyncio.create_task(budget.reservation().reserve(MAX_PAYLOAD_BYTES))
    await asyncio.sleep(0)
    assert not waiting.done()
    budget.hold_live(-64 * MIB)
    await waiting

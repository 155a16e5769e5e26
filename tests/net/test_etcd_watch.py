"""Watches on a real etcd survive connection faults, member failures and compaction: rules 2 to 5 of
docs/internals/registry.md.
"""

from __future__ import annotations

import asyncio
import gc
import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress

import grpc
import grpc.aio
import pytest

from palm.errors import Compacted, RegistryUnavailable
from palm.net.etcd.registry import EtcdSettings
from palm.ports.registry import Put, Revision, Watch, WatchEvent
from palm.wire import etcd as wire
from tests.support.aio import in_loop
from tests.support.etcd import NEWEST_IN_CI, OLDEST, PATIENT_S, Cluster, Flavour, etcd
from tests.support.etcd_timing import opened, timeout_of, wait_for_probes, without_backoff
from tests.support.proxy import Proxy, proxy_to

PREFIX = "/palm/"
PROBE_S = 0.5  # a quarter of the default, to keep the tests short
GRPC_NOTICES_S = 14.0  # when gRPC's pings detect a dead connection; anything faster is our own probe


@pytest.fixture(scope="module", params=NEWEST_IN_CI)
def one(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A shared single-member etcd. Tests must not stop or compact it."""
    with etcd(request.param) as cluster:
        yield cluster


async def changes(watch: Watch, count: int, within_s: float = PATIENT_S) -> list[WatchEvent]:
    got: list[WatchEvent] = []
    async with asyncio.timeout(within_s):
        while len(got) < count:
            got += await anext(aiter(watch))
    return got


async def write(cluster: Cluster, count: int) -> list[tuple[str, int]]:
    """Put `count` keys, fifty per revision, and return the keys with their revisions.

    The writer has its own connection. A watch that suspects its connection closes it, which would leave the outcome of
    a transaction on that connection unknown.
    """
    written: list[tuple[str, int]] = []
    async with opened(cluster.settings(timeout_s=60)) as writer:
        for at in range(0, count, 50):
            puts = [Put(key=f"{PREFIX}{number:05}", value=b"") for number in range(at, at + 50)]
            revision = (await writer.transact([], puts)).revision
            written += [(put.key, revision) for put in puts]
    return written


def seen(got: list[WatchEvent]) -> list[tuple[str, int]]:
    return [(change.record.key, change.record.mod_revision) for change in got]


@in_loop
async def test_rule_02_watch_cut_during_catch_up_delivers_each_event_once(one: Cluster) -> None:
    """3,000 past events arrive once and in order over a connection that is reset every 450 kB.

    etcd sends a thousand revisions per response (300 kB here), so each connection is cut during its second response.
    """
    async with opened(one.settings()) as writer:
        after = (await writer.get(PREFIX)).revision
        written: list[tuple[str, int]] = []
        for _ in range(30):
            keys = [f"{PREFIX}{number:02}" for number in range(100)]
            revisions = await asyncio.gather(*(writer.put(key, b"x" * 220) for key in keys))
            written += sorted(zip(keys, revisions, strict=True), key=lambda put: put[1])
    with proxy_to(one.endpoints[0]) as proxy:
        proxy.limit(450_000)
        async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry:
            watch = registry.watch(PREFIX, after)
            assert seen(await changes(watch, 3_000, within_s=60)) == written
        assert proxy.cuts_by_limit >= 2, "the fault had no effect"


@in_loop
async def test_rule_02_watch_resumes_after_etcd_is_killed() -> None:
    """No event is lost or duplicated across the restart."""
    with etcd(OLDEST) as cluster:
        async with opened(cluster.settings(probe_s=PROBE_S)) as registry:
            after = (await registry.get(PREFIX)).revision
            watch = registry.watch(PREFIX, after)
            written = await write(cluster, 500)
            assert seen(await changes(watch, 500)) == written
            await asyncio.to_thread(cluster.members[0].restart)
            more = await write(cluster, 500)
            assert seen(await changes(watch, 500)) == more


@in_loop
async def test_rule_03_compacted_watch_recovers_from_a_new_listing() -> None:
    """A watch that was cut off while 100 changes were compacted raises an error. A watch from a new listing then
    works.
    """
    with etcd() as cluster, proxy_to(cluster.endpoints[0]) as proxy:
        async with (
            opened(cluster.settings()) as near,
            opened(cluster.settings(endpoints=(proxy.endpoint,), probe_s=PROBE_S)) as far,
        ):
            await near.put(PREFIX + "gone", b"")
            watch = far.watch(PREFIX, Revision(0))
            await changes(watch, 1)
            proxy.stall()
            await near.delete(PREFIX + "gone")
            await write(cluster, 100)
            last = await near.put(PREFIX + "last", b"")
            await asyncio.to_thread(cluster.compact, last)
            proxy.cut()
            proxy.resume()
            with pytest.raises(Compacted) as caught:
                await changes(watch, 1)
            assert caught.value.compact_revision == last
            listing = await far.get(PREFIX)
            assert PREFIX + "gone" not in {record.key for record in listing.records}
            resumed = far.watch(PREFIX, listing.revision)
            new = await near.put(PREFIX + "new", b"")
            assert seen(await changes(resumed, 1)) == [(PREFIX + "new", new)]


@in_loop
async def test_rule_04_watch_leaves_a_frozen_member() -> None:
    """After SIGSTOP, another member serves the watch long before TCP would notice."""
    with etcd(members=3) as cluster:
        proxies = [Proxy(endpoint) for endpoint in cluster.endpoints]
        try:
            settings = cluster.settings(endpoints=tuple(proxy.endpoint for proxy in proxies), probe_s=PROBE_S)
            async with opened(settings) as registry, opened(cluster.settings()) as writer:
                after = (await writer.get(PREFIX)).revision
                watch = registry.watch(PREFIX, after)
                await writer.put(PREFIX + "a", b"")
                await changes(watch, 1)
                served = settings.endpoints.index(registry.calls.endpoints.current.name)
                cluster.members[served].freeze()
                try:
                    revision = await writer.put(PREFIX + "b", b"")
                    ((key, at),) = seen(await changes(watch, 1, within_s=GRPC_NOTICES_S - 2))
                    # If the election loses the response, the put is retried and gets a later revision.
                    assert key == PREFIX + "b" and after + 1 < at <= revision
                finally:
                    cluster.members[served].thaw()
        finally:
            for proxy in proxies:
                proxy.close()


@in_loop
async def test_rule_04_idle_watch_keeps_its_stream(one: Cluster) -> None:
    """An idle stream that answers probes is healthy, so four probes cause no reconnection."""
    with proxy_to(one.endpoints[0]) as proxy:
        async with opened(one.settings(endpoints=(proxy.endpoint,), probe_s=PROBE_S)) as registry:
            wait_for_probes(registry)
            first = await registry.put(PREFIX + "quiet", b"")
            watch = registry.watch(PREFIX + "quiet", Revision(first - 1))
            await changes(watch, 1)
            before, reads = one.members[0].calls("Watch"), one.members[0].calls("Range")
            async with asyncio.timeout(PATIENT_S):
                while one.members[0].calls("Range") < reads + 4:
                    await asyncio.sleep(PROBE_S)
            second = await registry.put(PREFIX + "quiet", b"")
            assert seen(await changes(watch, 1)) == [(PREFIX + "quiet", second)]
            assert one.members[0].calls("Watch") == before, "a stream was ended"
        assert proxy.connections == 1


class MuteServer:
    """An etcd that ignores progress requests, as 3.4.25-30 and 3.5.8-12 do. It answers reads if `reads` is true."""

    def __init__(self, *, reads: bool) -> None:
        self.streams = 0
        self.reads_asked = 0
        self._reads = reads
        self._server = grpc.aio.server()
        self.endpoint = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        kv = grpc.unary_unary_rpc_method_handler(self._range, wire.RANGE.request.FromString, wire.RANGE.serialize)
        watch = grpc.stream_stream_rpc_method_handler(self._watch, wire.WATCH.request.FromString, wire.WATCH.serialize)
        self._server.add_generic_rpc_handlers(
            (
                grpc.method_handlers_generic_handler(wire.RANGE.service, {wire.RANGE.name: kv}),
                grpc.method_handlers_generic_handler(wire.WATCH.service, {wire.WATCH.name: watch}),
            )
        )

    async def __aenter__(self) -> MuteServer:
        await self._server.start()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._server.stop(None)

    async def _range(self, request: wire.RangeRequest, context: object) -> wire.RangeResponse:
        self.reads_asked += 1
        if not self._reads:
            await asyncio.Event().wait()
        return wire.RangeResponse(header=wire.ResponseHeader(cluster_id=1, revision=100))

    async def _watch(
        self, requests: AsyncIterator[wire.WatchRequest], context: object
    ) -> AsyncIterator[wire.WatchResponse]:
        self.streams += 1
        number = self.streams
        async for request in requests:
            if request.HasField("create_request"):
                header = wire.ResponseHeader(cluster_id=1, revision=100)
                yield wire.WatchResponse(header=header, created=True)
                key = request.create_request.key + str(number).encode()
                kv = wire.KeyValue(key=key, mod_revision=request.create_request.start_revision, version=1)
                yield wire.WatchResponse(header=header, events=[wire.Event(kv=kv)])


@in_loop
async def test_rule_04_server_that_ignores_progress_requests_is_kept_if_it_answers_reads() -> None:
    """A read on the same channel proves that the server is alive."""
    async with MuteServer(reads=True) as server:
        async with opened(EtcdSettings(endpoints=(server.endpoint,), probe_s=0.2)) as registry:
            wait_for_probes(registry)
            watch = registry.watch(PREFIX, Revision(10))
            await changes(watch, 1)
            async with asyncio.timeout(20):
                while server.reads_asked < 3:
                    await asyncio.sleep(0.05)
        assert server.streams == 1


@in_loop
async def test_rule_04_watch_leaves_an_unresponsive_server() -> None:
    """After two unanswered probes, the watch restarts from the last delivered revision."""
    async with MuteServer(reads=False) as server:
        async with opened(EtcdSettings(endpoints=(server.endpoint,), probe_s=0.2)) as registry:
            registry.calls.probe_ns = PATIENT_S * 10**9  # a stream that is created late would be replaced too
            watch = registry.watch(PREFIX, Revision(10))
            started_at = time.monotonic()
            got = await changes(watch, 2)
            assert seen(got) == [(PREFIX + "1", 11), (PREFIX + "2", 12)]
            assert time.monotonic() - started_at >= 0.4
        assert server.streams >= 2


@in_loop
async def test_rule_05_watch_replaces_a_dead_connection(one: Cluster) -> None:
    """When the connection dies without a reset, the watch reconnects after one or two probes."""
    with proxy_to(one.endpoints[0]) as proxy:
        async with (
            opened(one.settings(endpoints=(proxy.endpoint,), probe_s=PROBE_S)) as registry,
            opened(one.settings()) as writer,
        ):
            after = (await writer.get(PREFIX)).revision
            watch = registry.watch(PREFIX, after)
            await writer.put(PREFIX + "a", b"")
            await changes(watch, 1)
            proxy.stall(new_too=False)
            dead_at = time.monotonic()
            revision = await writer.put(PREFIX + "b", b"")
            assert seen(await changes(watch, 1)) == [(PREFIX + "b", revision)]
            assert time.monotonic() - dead_at < GRPC_NOTICES_S - 2
        assert proxy.held_bytes > 0, "the fault had no effect"
        assert proxy.connections >= 2


@in_loop
async def test_rule_05_call_replaces_a_dead_connection(one: Cluster) -> None:
    """An unanswered call discards the channel, so the next call uses a new connection."""
    with proxy_to(one.endpoints[0]) as proxy:
        async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry:
            await registry.get(PREFIX)
            proxy.stall(new_too=False)
            with pytest.raises(Exception, match="no answer"), timeout_of(registry, 1):
                await registry.get(PREFIX)
            await registry.get(PREFIX)
        assert proxy.connections == 2


@in_loop
async def test_rule_05_registries_in_one_process_do_not_share_a_connection(one: Cluster) -> None:
    """If they did, discarding one registry's channel would leave the dead connection in use."""
    with proxy_to(one.endpoints[0]) as proxy:
        settings = one.settings(endpoints=(proxy.endpoint,))
        async with opened(settings) as first, opened(settings) as second:
            await first.get(PREFIX)
            await second.get(PREFIX)
        assert proxy.connections == 2


@pytest.mark.parametrize("flavour", NEWEST_IN_CI)
@in_loop
async def test_rule_08_watch_survives_loss_of_quorum(flavour: Flavour) -> None:
    """With two of three members killed, the third ends the stream. The watch continues when they return."""
    with etcd(flavour, members=3) as cluster:
        left, *others = cluster.members
        settings = cluster.settings(endpoints=(left.endpoint,), probe_s=PROBE_S, timeout_s=PATIENT_S)
        async with opened(settings) as registry:
            after = (await registry.get(PREFIX)).revision
            watch = registry.watch(PREFIX, after)
            written = await write(cluster, 100)
            assert seen(await changes(watch, 100)) == written
            for member in others:
                member.kill()
            async with asyncio.timeout(30):
                while not left.calls("Watch") or left.metric("etcd_server_has_leader"):
                    await asyncio.sleep(0.2)
            with without_backoff(), pytest.raises(RegistryUnavailable, match="no leader.*bring the others back"):
                async with opened(settings) as other:
                    await other.get(PREFIX)
            for member in others:
                member.start()
            for member in cluster.members:
                await asyncio.to_thread(member.wait_ready)
            written = await write(cluster, 100)
            assert seen(await changes(watch, 100)) == written


@in_loop
async def test_watch_raises_compacted_when_etcd_lost_its_data() -> None:
    """Revisions restart from the beginning, so the watch has no position to resume from."""
    with etcd() as cluster:
        async with opened(cluster.settings(probe_s=PROBE_S)) as registry:
            watch = registry.watch(PREFIX, (await registry.get(PREFIX)).revision)
            await write(cluster, 500)
            await changes(watch, 500)
            (member,) = cluster.members
            member.kill()
            member.delete_data()
            await asyncio.to_thread(member.restart)
            with pytest.raises(Compacted, match="another store"):
                await changes(watch, 1)
            assert (await registry.get(PREFIX)).records == ()


@in_loop
async def test_cancelled_reads_lose_no_events(one: Cluster) -> None:
    async with opened(one.settings()) as registry:
        watch = registry.watch(PREFIX, (await registry.get(PREFIX)).revision)
        writing = asyncio.create_task(write(one, 2_000))
        got: list[WatchEvent] = []
        while len(got) < 2_000:
            try:
                async with asyncio.timeout(0.0005):
                    got += await anext(watch)
            except TimeoutError:
                await asyncio.sleep(0)
        assert seen(got) == await writing


@in_loop
async def test_closing_a_watch_ends_a_pending_read(one: Cluster) -> None:
    """The iteration stops without an exception."""
    async with opened(one.settings()) as registry:
        watch = registry.watch(PREFIX + "once/", (await registry.get(PREFIX)).revision)
        is_reading = asyncio.Event()

        async def read() -> list[tuple[WatchEvent, ...]]:
            await anext(watch)
            is_reading.set()
            return [item async for item in watch]

        reading = asyncio.create_task(read())
        await registry.put(PREFIX + "once/key", b"")
        await asyncio.wait_for(is_reading.wait(), 60)
        await watch.aclose()
        async with asyncio.timeout(60):
            assert await reading == []


@in_loop
async def test_closed_watch_releases_its_socket_without_garbage_collection(one: Cluster) -> None:
    """A program that opens and closes clients must not leak descriptors."""

    async def watch_and_close() -> None:
        async with opened(one.settings()) as registry:
            revision = await registry.put(PREFIX + "k", b"")
            await changes(registry.watch(PREFIX, Revision(revision - 1)), 1)

    await watch_and_close()  # let grpc open its one-time descriptors
    gc.collect()
    gc.disable()
    try:
        before = _sockets()
        for _ in range(5):
            await watch_and_close()
        async with asyncio.timeout(60):
            while _sockets() > before:
                await asyncio.sleep(0.05)  # grpc closes them on a thread of its own
    finally:
        gc.enable()


def _sockets() -> int:
    """Count this process's open sockets, allowing for other threads that close theirs meanwhile."""
    count = 0
    for fd in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            count += os.readlink(f"/proc/self/fd/{fd}").startswith("socket:")
    return count

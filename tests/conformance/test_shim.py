"""The fault injection shim on real sockets: rules apply to whole frames, and other frames keep their order."""

from __future__ import annotations

import asyncio

import pytest

from palm.errors import Indefinite, RegistryUnavailable
from palm.net.etcd.registry import EtcdRegistry
from palm.ports.registry import Put, WatchEvent
from palm.sim.draws import Fixed
from palm.sim.network import Cut, Ends, Hold, Link, Network, Twice
from palm.testbed.clock import RealClock
from palm.testbed.proxies import Proxies
from palm.testbed.shim import ShimRegistry, ShimTransport
from tests.support.aio import in_loop
from tests.support.etcd import etcd
from tests.support.zmq_world import ZmqWorld

pytestmark = pytest.mark.conformance
WITHIN_S = 10.0


def small_network() -> Network:
    network = Network(RealClock(7))
    for host in ("one", "two", "registry"):
        network.add_host(host)
    network.link(Ends("*", "*"), Link(Fixed(1_000_000)))
    return network


@in_loop
async def test_frames_are_dropped_held_and_duplicated_between_real_sockets() -> None:
    """Held frames arrive later in order, and frames that match no rule arrive once."""
    async with ZmqWorld() as world:
        network = small_network()
        near, far = await world.member("near"), await world.member("far")
        address = far.transport.bind()
        shim = ShimTransport(near.transport, network, "near", "one", {far.peer: "two"})
        shim.connect(far.peer, address)
        shim.send(far.peer, (b"before",))
        cut = network.add_rule(Ends("one", "two"), Cut(), "cut")
        shim.send(far.peer, (b"lost",))
        network.remove_rule(cut)
        hold = network.add_rule(Ends("one", "two"), Hold(), "hold")
        shim.send(far.peer, (b"held",))
        shim.send(far.peer, (b"behind it",))
        network.remove_rule(hold)
        double = network.add_rule(Ends("one", "two"), Twice(1.0), "double")
        shim.send(far.peer, (b"double",))
        network.remove_rule(double)
        wanted = [(b"before",), (b"held",), (b"behind it",), (b"double",), (b"double",)]
        assert await world.run_until(lambda: len(far.inbox.received(near.peer)) == len(wanted), WITHIN_S)
        assert far.inbox.received(near.peer) == wanted
        assert [rule.hits for rule in (cut, hold, double)] == [1, 2, 1]


@in_loop
async def test_write_with_a_cut_response_is_applied_and_indefinite() -> None:
    """If the request direction is cut instead, the write is never sent."""
    with etcd() as cluster:
        registry = EtcdRegistry(cluster.settings())
        network = small_network()
        shim = ShimRegistry(registry, network, "near", "one", timeout_s=0.2)
        try:
            cut = network.add_rule(Ends("registry", "one"), Cut(), "answers")
            with pytest.raises(Indefinite):
                await shim.transact([], [Put(key="/a/1", value=b"x")])
            network.remove_rule(cut)
            cut = network.add_rule(Ends("one", "registry"), Cut(), "requests")
            with pytest.raises(RegistryUnavailable):
                await shim.put("/a/2", b"x")
            network.remove_rule(cut)
            assert [record.key for record in (await registry.get("/a/")).records] == ["/a/1"]
            assert shim.failures == 0, "the registry was not at fault"
        finally:
            await shim.aclose()


@in_loop
async def test_watch_waits_while_the_registry_is_cut_off() -> None:
    """Changes are delayed but not lost, as with TCP."""
    with etcd() as cluster:
        registry = EtcdRegistry(cluster.settings())
        network = small_network()
        shim = ShimRegistry(registry, network, "near", "one")
        try:
            watch = shim.watch("/a/", (await registry.get("/a/")).revision)
            seen: list[str] = []

            async def follow() -> None:
                async for changes in watch:
                    seen.extend(change.record.key for change in changes)

            task = asyncio.create_task(follow())
            cut = network.add_rule(Ends("registry", "one"), Cut(), "cut")
            await registry.put("/a/1", b"x")
            async with asyncio.timeout(WITHIN_S):
                while not cut.hits:
                    await asyncio.sleep(0.01)
                assert seen == []
                network.remove_rule(cut)
                while not seen:
                    await asyncio.sleep(0.01)
            assert seen == ["/a/1"]
            task.cancel()
        finally:
            await shim.aclose()


@pytest.mark.parametrize("guarded", [False, True])
@in_loop
async def test_reset_breaks_matching_connections_and_they_reconnect(guarded: bool) -> None:
    """Only connections between the named hosts break, encrypted or not, and later frames arrive."""
    async with ZmqWorld(guarded=guarded) as world:
        network = small_network()
        near, far, bystander = [await world.member(name) for name in ("near", "far", "beside")]
        proxies = Proxies("one", network)
        shim = ShimTransport(near.transport, network, "near", "one", {far.peer: "two", bystander.peer: "one"}, proxies)
        for other in (far, bystander):
            shim.connect(other.peer, other.transport.bind())
            shim.send(other.peer, (b"before",))
        both = far.inbox, bystander.inbox
        assert await world.run_until(lambda: all(one.received(near.peer) == [(b"before",)] for one in both), WITHIN_S)
        assert proxies.reset(Ends("two", "registry")).count_affected() == 0
        assert proxies.reset(Ends("one", "two")).count_affected() == 1
        assert await world.run_until(lambda: shim.link_state(far.peer) == "down", WITHIN_S)
        assert shim.link_state(bystander.peer) == "up"
        assert await world.run_until(lambda: shim.link_state(far.peer) == "up", WITHIN_S)
        shim.send(far.peer, (b"after",))
        assert await world.run_until(lambda: (b"after",) in far.inbox.received(near.peer), WITHIN_S)
        await proxies.aclose()


@in_loop
async def test_write_with_a_lost_response_is_applied() -> None:
    """A transaction raises `Indefinite`, and the adapter retries a put."""
    with etcd() as cluster:
        network = small_network()
        proxies = Proxies("one", network)
        asked, watched = proxies.to_registry(cluster.settings())
        doubts = [True, True]
        shim = ShimRegistry(
            EtcdRegistry(asked),
            network,
            "near",
            "one",
            watching=EtcdRegistry(watched),
            write_fault=lambda: proxies.drop_write_replies if doubts and doubts.pop() else None,
        )
        try:
            with pytest.raises(Indefinite):
                await shim.transact([], [Put(key="/a/1", value=b"x")])
            await shim.put("/a/2", b"x")
            records = (await shim.get("/a/")).records
            assert [(record.key, record.version) for record in records] == [("/a/1", 1), ("/a/2", 2)]
            assert doubts == []
        finally:
            await shim.aclose()
            await proxies.aclose()


@in_loop
async def test_watches_can_be_delayed_and_dropped_independently_of_calls() -> None:
    """Delayed events arrive together in the end, and none is missed after a dropped watch."""
    with etcd() as cluster:
        network = small_network()
        proxies = Proxies("one", network)
        asked, watched = proxies.to_registry(cluster.settings())
        delivered: list[WatchEvent] = []
        shim = ShimRegistry(
            EtcdRegistry(asked), network, "near", "one", watching=EtcdRegistry(watched), on_events=delivered.extend
        )
        try:
            watch = shim.watch("/a/", (await shim.get("/a/")).revision)
            seen: list[str] = []

            async def follow() -> None:
                async for changes in watch:
                    seen.extend(change.record.key for change in changes)

            async def until_seen(keys: list[str]) -> None:
                async with asyncio.timeout(WITHIN_S):
                    while seen != keys:
                        await asyncio.sleep(0.01)

            task = asyncio.create_task(follow())
            await shim.put("/a/1", b"x")
            await until_seen(["/a/1"])
            late = proxies.lag_watches(60 * 10**9)
            await shim.put("/a/2", b"x")
            async with asyncio.timeout(WITHIN_S):
                while not late.count_affected():
                    await asyncio.sleep(0.01)
            assert seen == ["/a/1"]
            for undo in late.undo:
                undo()
            await until_seen(["/a/1", "/a/2"])
            assert proxies.drop_watches().count_affected() == 1
            await shim.put("/a/3", b"x")
            await until_seen(["/a/1", "/a/2", "/a/3"])
            assert len(delivered) == 3
            task.cancel()
        finally:
            await shim.aclose()
            await proxies.aclose()

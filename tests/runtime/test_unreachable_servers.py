"""Callers are warned about an unreachable server, with the address that fails."""

from __future__ import annotations

from functools import partial

from palm.core.event import Event, InstanceDown, InstanceUp
from palm.runtime.client.engine import ClientEngine
from palm.runtime.registry.unreachable_servers import UnreachableServers
from palm.sim.world import World
from palm.wire.record import encode_instance, instance_key
from tests.core.nodes import published
from tests.support.kernels import run_to_end

S = 1_000_000_000


def test_unreachable_server_is_reported_once() -> None:
    """The warning comes within five seconds, whether the host refuses or is silent, and not if any instance is
    connected.
    """
    world, warned, passed = World(7), list[str](), list[Event]()
    me = world.host("me")
    me.transport.start(lambda arrivals: None)
    unreached = UnreachableServers(me, passed.append, warned.append, lambda server: True)
    for server, binds in (("lost", False), ("lost", False), ("half", False), ("half", True)):
        there = world.host(f"{server}-{len(passed)}")
        address = there.transport.bind() if binds else world.fabric.reserve(there.machine)
        me.transport.connect(there.transport.peer, address)
        instance = published(server=server, peer=there.transport.peer, address=address, functions=("f",), host="there")
        unreached.post(InstanceUp(instance))
    run_to_end(world.kernel, world.kernel.sleep(5 * S))
    assert len(passed) == 4
    [text] = warned
    assert text.startswith("no instance of lost can be reached") and "on there does not answer at sim://lost-0:" in text


def test_lost_server_is_reported_only_if_messages_wait_for_it() -> None:
    """It is reported each time, after three seconds in which a replacement may start."""
    world, warned = World(7), list[str]()
    me, there = world.host("me"), world.host("there")
    me.transport.start(lambda arrivals: None)
    unreached = UnreachableServers(me, lambda event: None, warned.append, lambda server: server != "idle")
    peer, address = there.transport.peer, world.fabric.reserve(there.machine)

    def come_and_go(server: str, pause: int) -> None:
        unreached.post(InstanceUp(published(server=server, peer=peer, address=address, functions=("f",))))
        unreached.post(InstanceDown(server, peer))
        run_to_end(world.kernel, world.kernel.sleep(pause))

    come_and_go("idle", 5 * S)
    assert warned == []
    come_and_go("lost", 1 * S)
    come_and_go("lost", 5 * S)
    assert len(warned) == 1 and warned[0].startswith("no instance of lost is left, and messages wait for the next one")
    come_and_go("lost", 5 * S)
    assert len(warned) == 2
    come_and_go("lost", 1 * S)
    unreached.close()
    run_to_end(world.kernel, world.kernel.sleep(5 * S))
    assert len(warned) == 2, "its owner has closed"


def test_closing_client_reports_no_unreachable_server() -> None:
    """Its links may be down only because it is closing."""
    world, warned = World(7), list[str]()
    me, there = world.host("me"), world.host("there")
    me.transport.start(lambda arrivals: None)
    instance = published(
        server="lost",
        peer=there.transport.peer,
        address=world.fabric.reserve(there.machine),
        functions=("f",),
        host="there",
    )
    engine = ClientEngine(me, warn=warned.append)
    complete = partial(run_to_end, world.kernel)
    complete(there.registry.put(instance_key("palm", "lost", instance.peer), encode_instance(instance)))
    complete(engine.start())
    engine.directory.follow("lost")
    complete(world.kernel.sleep(1 * S))
    complete(engine.aclose())
    complete(world.kernel.sleep(5 * S))
    assert warned == []

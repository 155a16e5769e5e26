"""The events that a node gets for an instance that refuses connections while it is still in the registry."""

from __future__ import annotations

from dataclasses import replace

import pytest
from msgspec import structs

from palm.core.event import Event, InstanceDown, InstancesListed, InstanceUp
from palm.core.message import Instance
from palm.runtime.driver import Driver
from palm.runtime.registry.dead_instances import PRESUMED_DEAD_NS, DeadInstances
from palm.sim.world import World
from palm.wire.record import instance_key, leader_key
from tests.runtime.test_driver import Told


class Scene:
    """An instance of the server `one`, and another instance that it may presume dead."""

    def __init__(self, server: str = "one") -> None:
        self.world = World(7)
        self.host, self.far = self.world.host("me"), self.world.host("far")
        self.node = Told(lambda event: [])
        self.driver = Driver(self.host, self.node, lambda effect: None)
        self.driver.start()
        self.far.transport.start(lambda arrivals: None)
        self.deaths = DeadInstances(self.host, "palm", self.driver)
        self.me = Instance(server="one", peer=self.host.transport.peer, address="", functions=())
        self.other = Instance(
            server=server, peer=self.far.transport.peer, address=self.far.transport.bind(), functions=(), term=5
        )

    def hears(self, *events: Event, ns: int = 0) -> list[Event]:
        """Feed events from the directory, and return those that reach the node."""
        for event in events:
            self.deaths.post(event)
        self.world.kernel.complete(self.world.kernel.sleep(ns))
        seen, self.node.seen = self.node.seen, []
        return [event for _, event in seen if isinstance(event, InstanceUp | InstanceDown | InstancesListed)]

    def refuses(self, was_up: bool = True) -> list[Event]:
        self.driver.on_gone(self.other.peer, was_up)
        return self.hears()


def test_dead_instance_is_presumed_gone_until_its_record_outlives_the_limit() -> None:
    """After that, the refusal is considered a false alarm. Changes to its record in the meantime are ignored."""
    scene = Scene()
    up, gone = InstanceUp(scene.other), InstanceDown("one", scene.other.peer)
    assert scene.refuses() == [] and scene.hears(up, InstancesListed("one")) == [up, InstancesListed("one")]
    assert scene.refuses(was_up=False) == [], "it was never reached"
    assert scene.refuses() == [structs.replace(gone, died=True)]
    assert scene.refuses() == scene.hears(up) == scene.hears(ns=PRESUMED_DEAD_NS - 1) == []
    assert scene.hears(ns=1) == [up]
    assert scene.refuses() == [structs.replace(gone, died=True)]
    assert scene.hears(gone) == [], "that is known"
    assert scene.hears(up) == [up] and scene.hears(ns=PRESUMED_DEAD_NS) == [] and scene.hears(gone) == [gone]


@pytest.mark.parametrize(("server", "held"), [("one", 0), ("two", 1)])
def test_dead_leader_is_replaced_at_once(server: str, held: int) -> None:
    """Only an instance of the same server deletes the leader's key."""
    scene = Scene(server)
    complete, registry = scene.world.kernel.complete, scene.host.registry
    key = leader_key("palm", server)
    complete(registry.put(key, instance_key("palm", server, scene.other.peer).encode()))
    scene.hears(InstanceUp(scene.me), InstanceUp(scene.other))
    scene.refuses()
    scene.hears(ns=10**9)
    assert len(complete(registry.get(key)).records) == held


@pytest.mark.parametrize(("role", "server"), [("leader", "one"), ("leader", "two"), ("worker", "one")])
def test_leader_detects_the_death_of_a_worker_that_it_has_not_dialed(role: str, server: str) -> None:
    """Instances that do not lead that server do not watch it."""
    scene = Scene(server)
    me = InstanceUp(replace(scene.me, role=role))
    scene.hears(me, InstanceUp(scene.other), me, ns=10**9)
    leads = (role, server) == ("leader", "one")
    watched = scene.host.transport._watched
    assert [*watched] == ([scene.other.peer] if leads else [])
    scene.far.crash()
    died = InstanceDown(server, scene.other.peer, died=True)
    assert scene.hears(ns=5 * 10**9) == ([died] if leads else [])
    scene.hears(structs.replace(died, died=False))
    assert not watched

"""The events that a node gets for an instance that refuses connections while it is still in the registry."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
from msgspec import structs

from palm.core.event import Event, InstanceDown, InstancesListed, InstanceUp
from palm.runtime.driver import Driver
from palm.runtime.registry.dead_instances import PRESUMED_DEAD_NS, DeadInstances
from palm.sim.world import World
from palm.wire.record import instance_key, leader_key
from tests.core.nodes import published
from tests.runtime.test_driver import ScriptedNode
from tests.support.kernels import run_to_end


class Scene:
    """An instance of the server `one`, and another instance that it may presume dead."""

    def __init__(self, server: str = "one") -> None:
        self.world = World(7)
        self.host, self.far = self.world.host("me"), self.world.host("far")
        self.node = ScriptedNode(lambda event: [])
        self.driver = Driver(
            self.host, self.node, lambda effect: None, on_gone=lambda *gone: self.deaths.on_refused(*gone)
        )
        self.driver.start()
        self.far.transport.start(lambda arrivals: None)
        self.deaths = DeadInstances(self.host, "palm", self.driver)
        self.own = published(server="one", peer=self.host.transport.peer, address="", functions=())
        self.other = published(
            server=server, peer=self.far.transport.peer, address=self.far.transport.bind(), functions=(), term=5
        )

    def feed(self, *events: Event, ns: int = 0) -> list[Event]:
        """Feed events from the directory, and return those that reach the node."""
        for event in events:
            self.deaths.post(event)
        run_to_end(self.world.kernel, self.world.kernel.sleep(ns))
        seen, self.node.seen = self.node.seen, []
        return [event for _, event in seen if isinstance(event, InstanceUp | InstanceDown | InstancesListed)]

    def refuse_connection(self, was_up: bool = True) -> list[Event]:
        self.driver.on_gone(self.other.peer, was_up)
        return self.feed()


def test_dead_instance_is_presumed_gone_until_its_record_outlives_the_limit() -> None:
    """After that, the refusal is considered a false alarm. Changes to its record in the meantime are ignored."""
    scene = Scene()
    up, down = InstanceUp(scene.other), InstanceDown("one", scene.other.peer)
    assert scene.refuse_connection() == [] and scene.feed(up, InstancesListed("one")) == [up, InstancesListed("one")]
    assert scene.refuse_connection(was_up=False) == [], "it was never reached"
    assert scene.refuse_connection() == [structs.replace(down, died=True)]
    assert scene.refuse_connection() == scene.feed(up) == scene.feed(ns=PRESUMED_DEAD_NS - 1) == []
    assert scene.feed(ns=1) == [up]
    assert scene.refuse_connection() == [structs.replace(down, died=True)]
    assert scene.feed(down) == [], "that is known"
    assert scene.feed(up) == [up] and scene.feed(ns=PRESUMED_DEAD_NS) == [] and scene.feed(down) == [down]


@pytest.mark.parametrize(("server", "held"), [("one", 0), ("two", 1)])
def test_dead_leader_is_replaced_at_once(server: str, held: int) -> None:
    """Only an instance of the same server deletes the leader's key."""
    scene = Scene(server)
    complete, registry = partial(run_to_end, scene.world.kernel), scene.host.registry
    key = leader_key("palm", server)
    complete(registry.put(key, instance_key("palm", server, scene.other.peer).encode()))
    scene.feed(InstanceUp(scene.own), InstanceUp(scene.other))
    scene.refuse_connection()
    scene.feed(ns=10**9)
    assert len(complete(registry.get(key)).records) == held


@pytest.mark.parametrize(("role", "server"), [("leader", "one"), ("leader", "two"), ("worker", "one")])
def test_leader_detects_the_death_of_a_worker_that_it_has_not_dialed(role: str, server: str) -> None:
    """Instances that do not lead that server do not watch it."""
    scene = Scene(server)
    own = InstanceUp(replace(scene.own, role=role))
    scene.feed(own, InstanceUp(scene.other), own, ns=10**9)
    leads = (role, server) == ("leader", "one")
    watched = scene.host.transport._watched
    assert [*watched] == ([scene.other.peer] if leads else [])
    scene.far.crash()
    died = InstanceDown(server, scene.other.peer, died=True)
    assert scene.feed(ns=5 * 10**9) == ([died] if leads else [])
    scene.feed(structs.replace(died, died=False))
    assert not watched

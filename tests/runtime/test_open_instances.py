"""Unencrypted instances are hidden from a node when the cluster becomes secure."""

from __future__ import annotations

from palm.core.event import Event, InstanceDown, InstancesListed, InstanceUp
from palm.core.message import Peer
from palm.runtime.security.open_instances import OpenInstances
from tests.core.nodes import published


def test_instances_without_a_key_are_hidden_while_the_cluster_is_secure() -> None:
    """They reappear once they have a key or the cluster is open again. Each is logged once."""
    received, warned = list[Event](), list[str]()
    instances = OpenInstances(received.append, warned.append)
    open_, other, keyed = (
        published(server="one", peer=Peer(peer), address=address, functions=())
        for peer, address in (("old", "tcp://far:1"), ("older", "tcp://far:2"), ("new", "tcp://key@far:3"))
    )

    def feed(*events: Event) -> list[Event]:
        for event in events:
            instances.post(event)
        news = received.copy()
        received.clear()
        return news

    assert feed(InstanceUp(open_), InstanceUp(keyed)) == [InstanceUp(open_), InstanceUp(keyed)]
    instances.hide(True)
    instances.hide(True)
    assert feed(InstancesListed("one")) == [InstanceDown("one", open_.peer), InstancesListed("one")]
    assert feed(InstanceUp(other), InstanceDown("one", other.peer)) == []
    assert feed(InstanceDown("one", keyed.peer)) == [InstanceDown("one", keyed.peer)]
    assert [text.split()[1] for text in warned] == ["old", "older"]
    instances.hide(False)
    assert feed(InstanceDown("one", open_.peer)) == [InstanceUp(open_), InstanceDown("one", open_.peer)]

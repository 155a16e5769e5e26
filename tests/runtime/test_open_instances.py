"""Which instances stay visible to a node when the cluster becomes secure."""

from __future__ import annotations

from palm.core.event import Event, InstanceDown, InstancesListed, InstanceUp
from palm.core.message import Instance, Peer
from palm.runtime.security.open_instances import OpenInstances


def test_instances_without_a_key_are_hidden_while_the_cluster_is_secure() -> None:
    """They reappear once they have a key or the cluster is open again. Each is logged once."""
    heard, said = list[Event](), list[str]()
    instances = OpenInstances(heard.append, said.append)
    open_, other, keyed = (
        Instance(server="one", peer=Peer(peer), address=address, functions=())
        for peer, address in (("old", "tcp://far:1"), ("older", "tcp://far:2"), ("new", "tcp://key@far:3"))
    )

    def hears(*events: Event) -> list[Event]:
        for event in events:
            instances.post(event)
        news = heard.copy()
        heard.clear()
        return news

    assert hears(InstanceUp(open_), InstanceUp(keyed)) == [InstanceUp(open_), InstanceUp(keyed)]
    instances.hide(True)
    instances.hide(True)
    assert hears(InstancesListed("one")) == [InstanceDown("one", open_.peer), InstancesListed("one")]
    assert hears(InstanceUp(other), InstanceDown("one", other.peer)) == []
    assert hears(InstanceDown("one", keyed.peer)) == [InstanceDown("one", keyed.peer)]
    assert [text.split()[1] for text in said] == ["old", "older"]
    instances.hide(False)
    assert hears(InstanceDown("one", open_.peer)) == [InstanceUp(open_), InstanceDown("one", open_.peer)]

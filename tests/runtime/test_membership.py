"""A process's view of whether its cluster is secure and who its members are, on a simulated registry."""

from __future__ import annotations

from functools import partial

from palm.core.event import Event, InstanceDown, InstanceUp
from palm.core.message import Peer
from palm.runtime.security.membership import Membership
from palm.sim.world import World
from palm.wire.etcd import (
    PutRequest,
)
from palm.wire.record import cluster_prefix
from palm.wire.secure_record import MemberRecord, State, encode_state, secure_key
from tests.core.nodes import published
from tests.support.kernels import run_to_end

S = 1_000_000_000


def test_cluster_stays_secure_until_explicitly_opened() -> None:
    """If the registry loses the setting, the process keeps it and logs a warning."""
    world, states, warned, received = World(7), list[State](), list[str](), list[Event]()
    host, complete = world.host("me"), partial(run_to_end, world.kernel)
    membership = Membership(host, "palm", warn=warned.append, on_state=states.append)
    post = membership.hide_open_instances(received.append, lambda text: None)
    complete(membership.start())
    old = published(server="one", peer=Peer("old"), address="tcp://far:1", functions=())
    post(InstanceUp(old))

    def set_state(state: State | None) -> State:
        key = secure_key("palm")
        if state is None:
            complete(host.registry.delete(key))
        else:
            complete(host.registry.put(key, encode_state(state)))
        complete(world.kernel.sleep(S))
        return membership.state

    assert membership.state == "open" and not membership.is_guarded
    assert set_state("securing") == "securing" and membership.is_guarded and received == [InstanceUp(old)]
    assert set_state("on") == "on" and membership.is_guarded and received[1:] == [InstanceDown("one", old.peer)]
    complete(host.registry.put(f"{secure_key('palm')}/else", encode_state("open")))
    assert warned == [] and set_state(None) == "on"
    assert len(warned) == 1 and "has forgotten that this cluster is secure" in warned[0]
    assert set_state("on") == "on" and set_state("open") == "open" and received[2:] == [InstanceUp(old)]
    assert set_state(None) == "open" and len(warned) == 1 and states == ["securing", "on", "open"]


def test_member_that_joined_during_data_loss_is_found_by_a_reload() -> None:
    """The watch misses it if the registry has reached the same revision again."""
    world = World(7)
    host, complete = world.host("me"), partial(run_to_end, world.kernel)
    membership, peer = Membership(host, "palm"), Peer("somebody-0000000")

    def write(*keys: str) -> None:
        for key in keys:
            world.registry.etcd.call(PutRequest(key=key.encode(), value=b"x"), world.kernel.now)

    write(*["/other"] * 20)
    complete(membership.start())
    complete(membership.load_members())
    world.registry.lose_data()
    write(f"{cluster_prefix('palm')}clients/{peer}", *["/other"] * 30)
    world.registry.up()
    complete(world.kernel.sleep(5 * S))
    assert not membership.may_join(peer)
    membership.reload()
    complete(world.kernel.sleep(5 * S))
    assert membership.may_join(peer)


def test_membership_and_role_follow_the_registry_key() -> None:
    """A peer whose record moves between keys stays a member throughout."""
    world = World(7)
    host, complete = world.host("me"), partial(run_to_end, world.kernel)
    membership, peer = Membership(host, "palm"), Peer("somebody-0000000")
    complete(host.registry.put(secure_key("palm"), encode_state("on")))
    complete(membership.load_members())
    complete(membership.load_members())
    client, server = (f"{cluster_prefix('palm')}{folder}/{peer}" for folder in ("clients", "instances/one"))
    for change, standing in (
        (host.registry.put(client, b"x"), MemberRecord("clients")),
        (host.registry.put(server, b"x"), MemberRecord("instances", "one")),
        (host.registry.delete(client), MemberRecord("instances", "one")),
        (host.registry.delete(server), None),
        (host.registry.put(server, b"x"), MemberRecord("instances", "one")),
    ):
        complete(change)
        complete(world.kernel.sleep(S))
        assert membership.member(peer) == standing and membership.may_join(peer) == (standing is not None)

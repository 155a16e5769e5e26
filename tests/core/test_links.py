"""Outgoing links: handshakes, heartbeats, suspicion, and pauses of the node itself."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from palm.core.effect import Dial, HangUp, SendControl
from palm.core.message import Header, Ping, Pong, Refused, Welcome
from palm.core.peers.link import FAST_ARRIVAL_NS, IN_TRANSIT_BYTES, MAX_IDLE_WINDOWS, SLOW_ARRIVAL_NS
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS, SUSPECT_AFTER_NS, Links
from palm.core.route import parse_route
from tests.core.nodes import JOB, hello_to, instance_of, peer_of

ONE, TWO = peer_of("one"), peer_of("two")


def links_to(*servers: str) -> Links:
    links = Links(cluster="palm", name="me")
    for server in servers:
        links.add(instance_of(server), 0)
    return links


def heartbeat_times(links: Links, until: int, *, heard: tuple[str, ...] = ()) -> list[int]:
    """Tick at every deadline up to `until`, and return the times at which pings were sent."""
    at = []
    while links.deadline is not None and links.deadline <= until:
        now = links.deadline
        if links.tick(now):
            at.append(now)
        for server in heard:
            links.on_message(peer_of(server), now)
    return at


def test_route_with_an_ordered_sink_is_recognized() -> None:
    links = links_to("one")
    links.add(instance_of("two", join="order"), 0)
    assert [links.has_ordered_sink(parse_route(route)) for route in (["one.f"], ["one.f", "two.g"])] == [False, True]


def test_instance_is_dialed_and_greeted_by_its_peer_id() -> None:
    """`Dial` comes first, then a `Hello` that names the expected peer."""
    links = Links(cluster="palm", name="me")
    assert links.add(instance_of("one"), 0) == [
        Dial(ONE, instance_of("one").address),
        SendControl(ONE, hello_to(ONE, server="me")),
    ]
    assert links.add(instance_of("one", role="keeper", term=7), 5) == []
    moved = instance_of("one", address="sim://elsewhere:1")
    assert links.add(moved, 6) == [Dial(ONE, moved.address)]
    links.remove(ONE, "one")
    next_one = instance_of("one", 2)
    hello = hello_to(next_one.peer, server="me", term=7)
    assert links.add(next_one, 7)[1] == SendControl(next_one.peer, hello), "the peer may not know that term"


def test_pings_name_the_next_servers_on_the_route() -> None:
    """Branches are followed, and the last server is given none."""
    links = links_to("one", "two", "three", "four")
    routes = [parse_route(["one.f", "two.f"]), parse_route(["one.f", [["three.f"], ["four.f"]], "two.f"])]
    told = links.tick(HEARTBEAT_INTERVAL_NS, routes=routes)
    onward = [("two", "three", "four"), (), ("two",), ("two",)]
    assert [tell.control.onward for tell in told if isinstance(tell, SendControl)] == onward  # type: ignore[union-attr]


def test_every_link_is_pinged_at_each_heartbeat() -> None:
    """The ping numbers increase."""
    links = links_to("one", "two")
    assert links.deadline == HEARTBEAT_INTERVAL_NS
    assert links.tick(HEARTBEAT_INTERVAL_NS - 1) == []
    assert links.tick(HEARTBEAT_INTERVAL_NS) == [SendControl(ONE, Ping(1)), SendControl(TWO, Ping(1))]
    assert links.tick(2 * HEARTBEAT_INTERVAL_NS) == [SendControl(ONE, Ping(2)), SendControl(TWO, Ping(2))]


def test_there_is_no_heartbeat_without_links() -> None:
    """Adding further links does not postpone it."""
    links = links_to()
    assert links.deadline is None
    for start in (7, 100 * HEARTBEAT_INTERVAL_NS):
        links.add(instance_of("one"), start)
        links.add(instance_of("two"), start + 1)
        assert links.deadline == start + HEARTBEAT_INTERVAL_NS
        assert links.remove(ONE, "one") == [HangUp(ONE)] and links.deadline == start + HEARTBEAT_INTERVAL_NS
        assert links.remove(TWO, "two") == [HangUp(TWO)]
        assert links.deadline is None and links.remove(ONE, "one") == []


def test_silent_peer_is_suspected_exactly_on_time() -> None:
    """It is usable for 1.5 s of silence, and suspected at the next heartbeat."""
    links = links_to("one")
    link = links.get(ONE)
    assert link is not None
    heartbeat_times(links, SUSPECT_AFTER_NS)
    assert link.usable
    heartbeat_times(links, SUSPECT_AFTER_NS + HEARTBEAT_INTERVAL_NS)
    assert link.suspected and not link.usable


def test_any_message_clears_suspicion() -> None:
    """The change is reported once."""
    links = links_to("one", "two")
    assert heartbeat_times(links, 4 * SUSPECT_AFTER_NS, heard=("two",)) == [
        HEARTBEAT_INTERVAL_NS * n for n in range(1, 13)
    ]
    one, two = links.get(ONE), links.get(TWO)
    assert one is not None and two is not None and one.suspected and not two.suspected
    assert links.on_message(ONE, 4 * SUSPECT_AFTER_NS) and one.usable
    assert not links.on_message(ONE, 4 * SUSPECT_AFTER_NS)
    assert not links.on_message(peer_of("nobody"), 0)


def test_own_pause_does_not_count_as_peer_silence() -> None:
    """After a 10 s pause no peer is suspected at once, and dead peers are still detected on time."""
    links = links_to("one")
    link = links.get(ONE)
    assert link is not None
    links.tick(HEARTBEAT_INTERVAL_NS)
    links.tick(20 * HEARTBEAT_INTERVAL_NS)
    assert not link.suspected
    heartbeat_times(links, 20 * HEARTBEAT_INTERVAL_NS + SUSPECT_AFTER_NS)
    assert link.suspected


def test_stranger_reply_repeats_the_hello_and_other_refusals_are_kept() -> None:
    """Any other refusal makes the link unusable."""
    links = links_to("one")
    link = links.get(ONE)
    assert link is not None
    assert links.on_control(ONE, Refused("STRANGER", "")) == [SendControl(ONE, hello_to(ONE, server="me"))]
    assert link.usable
    assert links.on_control(ONE, Refused("NOT_ME", "somebody else")) == []
    assert not link.usable and link.refused is not None and link.refused.text == "somebody else"
    assert links.on_control(peer_of("nobody"), Welcome(1)) == []


def test_draining_instance_is_not_used() -> None:
    """Either its record or its `Pong` may say so, and that is final."""
    links = links_to("one", "two")
    one, two = links.get(ONE), links.get(TWO)
    assert one is not None and two is not None
    links.add(instance_of("one", draining=True), 1)
    links.on_control(TWO, Pong(1, draining=True))
    assert not one.usable and not two.usable
    links.add(instance_of("one", draining=False), 2)
    assert not one.usable


def test_one_peer_belongs_to_one_server() -> None:
    """A record that lists a known peer under another server is ignored, and so is its deletion."""
    links = links_to("one")
    stolen = instance_of("one")
    assert links.add(type(stolen)(server="two", peer=ONE, address="sim://x:1", functions=("f",)), 1) == []
    assert list(links.for_server("one")) == [ONE] and not links.for_server("two")
    assert links.remove(ONE, "two") == [] and ONE in links
    assert links.remove(ONE, "one") == [HangUp(ONE)] and not links.for_server("one")


def test_awaited_silent_leader_is_reported_to_its_responsive_siblings() -> None:
    """No other peer is told, and no other leader is reported."""
    links = Links(cluster="palm", name="me")
    leader = instance_of("one", role="leader", term=9)
    others = instance_of("one", 1), instance_of("two")
    for instance in (leader, *others):
        links.add(instance, 0)
    for number in range(1, 6):
        for other in others:
            links.on_message(other.peer, number * HEARTBEAT_INTERVAL_NS)
        told = links.tick(number * HEARTBEAT_INTERVAL_NS, waits_for=lambda one: one == leader)
    assert [tell.control.unheard for tell in told if isinstance(tell, SendControl)] == ["", ONE, ""]  # type: ignore[union-attr]
    assert not any(tell.control.unheard for tell in links.tick(6 * HEARTBEAT_INTERVAL_NS))  # type: ignore[union-attr]


def test_silent_leader_is_reported_as_replaced_once() -> None:
    """A store primary does not count as a leader."""
    links = links_to("one")
    heartbeat_times(links, 5 * HEARTBEAT_INTERVAL_NS)
    next = instance_of("one", 1, role="leader", term=9)
    assert links.leaders_replaced_by(replace(next, role="keeper")) == []
    assert [link.instance.peer for link in links.leaders_replaced_by(next)] == [ONE]
    links.add(next, 5 * HEARTBEAT_INTERVAL_NS)
    assert links.leaders_replaced_by(replace(next, functions=())) == []


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_former_leader_is_reported_once_in_any_order_of_records(order):
    """The record of a leader that crashed earlier stays in the registry until its lease expires."""
    crashed, former, new = (instance_of("one", number) for number in range(3))
    links = Links(cluster="palm", name="client")
    links.add(replace(crashed, role="leader", term=6), 0)
    links.add(replace(former, role="leader", term=13), 0)
    heartbeat_times(links, 5 * HEARTBEAT_INTERVAL_NS)
    records = [
        replace(former, role="worker"),
        replace(new, role="alone", term=22),
        replace(new, role="leader", term=22),
    ]
    reported = []
    for record in (records[index] for index in order):
        reported += [link.instance.peer for link in links.leaders_replaced_by(record)]
        links.add(record, 5 * HEARTBEAT_INTERVAL_NS)
    assert reported.count(former.peer) == 1


def test_leader_is_superseded_by_a_later_leader_but_not_by_a_store_primary() -> None:
    links = links_to("one")
    later = instance_of("one", 1)
    for role, term, usable in (("worker", 0, True), ("keeper", 9, True), ("leader", 9, False)):
        links.add(replace(later, role=role, term=term), 0)
        assert links.for_server("one")[ONE].usable == usable


def test_limit_on_bytes_in_transit_adapts_to_the_link() -> None:
    """It doubles when half of it arrives quickly, and resets when data arrives late."""
    links = links_to("one")
    link = links.get(ONE)
    assert link is not None
    most = []
    for sent, took in (
        (1, 0),
        (2, FAST_ARRIVAL_NS),
        (2, 0),
        (3, 0),
        (4, 0),
        (8, 0),
        (0, SLOW_ARRIVAL_NS + 1),
        (1, SLOW_ARRIVAL_NS),
        (1, SLOW_ARRIVAL_NS + 1),
    ):
        link.sent_bytes += sent * IN_TRANSIT_BYTES // 4
        assert link.unpinged_bytes == sent * IN_TRANSIT_BYTES // 4
        ping = links.ping(link, 0).control
        assert link.unpinged_bytes == 0
        assert isinstance(ping, Ping)
        links.on_message(ONE, took)
        links.on_control(ONE, Pong(ping.number))
        most.append(link.max_in_transit_bytes // IN_TRANSIT_BYTES)
    assert most == [1, 1, 2, 2, 4, 4, 4, 4, 1] and not link.in_transit_bytes


def test_link_drops_the_windows_of_unused_routes() -> None:
    """A client may use any number of routes over time."""
    link = links_to("one").get(ONE)
    assert link is not None
    routes = [parse_route(f"one.f{number}") for number in range(MAX_IDLE_WINDOWS + 1)]
    idle, used = link.window(Header(JOB, routes[0], 0)), link.window(Header(JOB, routes[1], 0))
    used.in_flight = 1
    for route in routes:
        link.window(Header(JOB, route, 0))
    assert link.window(Header(JOB, routes[1], 0)) is used and link.window(Header(JOB, routes[0], 0)) is not idle

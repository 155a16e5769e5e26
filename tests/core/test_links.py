"""Links: greeting, beats, suspicion, and the sleep that is nobody's fault but our own."""

from __future__ import annotations

from dataclasses import replace

from palm.core.effect import Dial, HangUp, SendControl
from palm.core.message import PROTOCOL_VERSION, Header, Hello, Ping, Pong, Refused, Welcome
from palm.core.peers.links import (
    AHEAD_BYTES,
    FAST_ARRIVAL_NS,
    HEARTBEAT_INTERVAL_NS,
    MAX_IDLE_WINDOWS,
    SLOW_ARRIVAL_NS,
    SUSPECT_AFTER_NS,
    Links,
)
from palm.core.route import parse_route
from tests.core.cast import JOB, instance_of, peer_of

ONE, TWO = peer_of("one"), peer_of("two")


def links_to(*servers: str) -> Links:
    links = Links(cluster="palm", name="me")
    for server in servers:
        links.add(instance_of(server), 0)
    return links


def beats(links: Links, until: int, *, heard: tuple[str, ...] = ()) -> list[int]:
    """Tick at every deadline up to `until`; when the pings went."""
    at = []
    while links.deadline is not None and links.deadline <= until:
        now = links.deadline
        if links.tick(now):
            at.append(now)
        for server in heard:
            links.on_message(peer_of(server), now)
    return at


def test_a_route_keeps_the_order_of_messages_for_a_sink_that_wants_it() -> None:
    """Others get them as they come."""
    links = links_to("one")
    links.add(replace(instance_of("two"), join="order"), 0)
    assert [links.has_ordered_sink(parse_route(route)) for route in (["one.f"], ["one.f", "two.g"])] == [False, True]


def test_an_instance_is_dialed_and_greeted_by_the_name_of_its_life() -> None:
    """Dial first, then Hello with whom we expect there."""
    links = Links(cluster="palm", name="me")
    assert links.add(instance_of("one"), 0) == [
        Dial(ONE, instance_of("one").address),
        SendControl(ONE, Hello(PROTOCOL_VERSION, ONE, "palm", "me", paced=True)),
    ]
    assert links.add(replace(instance_of("one"), role="keeper", term=7), 5) == []
    moved = replace(instance_of("one"), address="sim://elsewhere:1")
    assert links.add(moved, 6) == [Dial(ONE, moved.address)]
    links.remove(ONE, "one")
    next_one = instance_of("one", 2)
    hello = Hello(PROTOCOL_VERSION, next_one.peer, "palm", "me", 7, paced=True)
    assert links.add(next_one, 7)[1] == SendControl(next_one.peer, hello), "it may not know of that term"


def test_pings_say_where_results_go_from_there() -> None:
    """To the servers after it on the routes of open jobs; branches are followed, and the last server hears of none."""
    links = links_to("one", "two", "three", "four")
    routes = [parse_route(["one.f", "two.f"]), parse_route(["one.f", [["three.f"], ["four.f"]], "two.f"])]
    told = links.tick(HEARTBEAT_INTERVAL_NS, routes=routes)
    onward = [("two", "three", "four"), (), ("two",), ("two",)]
    assert [tell.control.onward for tell in told if isinstance(tell, SendControl)] == onward  # type: ignore[union-attr]


def test_every_link_gets_a_ping_with_each_beat() -> None:
    """One beat serves all; numbers go up."""
    links = links_to("one", "two")
    assert links.deadline == HEARTBEAT_INTERVAL_NS
    assert links.tick(HEARTBEAT_INTERVAL_NS - 1) == []
    assert links.tick(HEARTBEAT_INTERVAL_NS) == [SendControl(ONE, Ping(1)), SendControl(TWO, Ping(1))]
    assert links.tick(2 * HEARTBEAT_INTERVAL_NS) == [SendControl(ONE, Ping(2)), SendControl(TWO, Ping(2))]


def test_without_links_there_is_no_beat() -> None:
    """Nobody to ping: no deadline, before the first link and after the last. Later ones do not put it off."""
    links = links_to()
    assert links.deadline is None
    for start in (7, 100 * HEARTBEAT_INTERVAL_NS):
        links.add(instance_of("one"), start)
        links.add(instance_of("two"), start + 1)
        assert links.deadline == start + HEARTBEAT_INTERVAL_NS
        assert links.remove(ONE, "one") == [HangUp(ONE)] and links.deadline == start + HEARTBEAT_INTERVAL_NS
        assert links.remove(TWO, "two") == [HangUp(TWO)]
        assert links.deadline is None and links.remove(ONE, "one") == []


def test_a_silent_peer_is_suspected_after_its_time_and_not_before() -> None:
    """Usable up to 1.5 s of silence, suspected with the next beat."""
    links = links_to("one")
    link = links.get(ONE)
    assert link is not None
    beats(links, SUSPECT_AFTER_NS)
    assert link.usable
    beats(links, SUSPECT_AFTER_NS + HEARTBEAT_INTERVAL_NS)
    assert link.suspected and not link.usable


def test_whoever_is_heard_is_not_suspected() -> None:
    """Anything that arrives counts; hearing a suspect clears it, and says so once."""
    links = links_to("one", "two")
    assert beats(links, 4 * SUSPECT_AFTER_NS, heard=("two",)) == [HEARTBEAT_INTERVAL_NS * n for n in range(1, 13)]
    one, two = links.get(ONE), links.get(TWO)
    assert one is not None and two is not None and one.suspected and not two.suspected
    assert links.on_message(ONE, 4 * SUSPECT_AFTER_NS) and one.usable
    assert not links.on_message(ONE, 4 * SUSPECT_AFTER_NS)
    assert not links.on_message(peer_of("nobody"), 0)


def test_silence_while_we_slept_is_our_own() -> None:
    """A process that was stopped for 10 s suspects nobody at once, and still finds the dead within the usual time."""
    links = links_to("one")
    link = links.get(ONE)
    assert link is not None
    links.tick(HEARTBEAT_INTERVAL_NS)
    links.tick(20 * HEARTBEAT_INTERVAL_NS)
    assert not link.suspected
    beats(links, 20 * HEARTBEAT_INTERVAL_NS + SUSPECT_AFTER_NS)
    assert link.suspected


def test_a_stranger_greets_again_and_a_refusal_is_kept() -> None:
    """STRANGER: the peer has forgotten us. Any other refusal makes the link useless, with its text kept."""
    links = links_to("one")
    link = links.get(ONE)
    assert link is not None
    assert links.on_control(ONE, Refused("STRANGER", "")) == [
        SendControl(ONE, Hello(PROTOCOL_VERSION, ONE, "palm", "me", paced=True))
    ]
    assert link.usable
    assert links.on_control(ONE, Refused("NOT_ME", "somebody else")) == []
    assert not link.usable and link.refused is not None and link.refused.text == "somebody else"
    assert links.on_control(peer_of("nobody"), Welcome(1)) == []


def test_a_draining_instance_is_not_used_whoever_says_so() -> None:
    """Its record or its own Pong; once leaving, it does not come back."""
    links = links_to("one", "two")
    one, two = links.get(ONE), links.get(TWO)
    assert one is not None and two is not None
    links.add(instance_of("one", draining=True), 1)
    links.on_control(TWO, Pong(1, draining=True))
    assert not one.usable and not two.usable
    links.add(instance_of("one", draining=False), 2)
    assert not one.usable


def test_one_peer_belongs_to_one_server() -> None:
    """A record that shows a known peer under another server's name changes nothing, nor does that record's end."""
    links = links_to("one")
    stolen = instance_of("one")
    assert links.add(type(stolen)(server="two", peer=ONE, address="sim://x:1", functions=("f",)), 1) == []
    assert list(links.of("one")) == [ONE] and not links.of("two")
    assert links.remove(ONE, "two") == [] and ONE in links
    assert links.remove(ONE, "one") == [HangUp(ONE)] and not links.of("one")


def test_a_silent_leader_that_the_owner_waits_for_is_named_to_those_of_its_server_that_are_heard() -> None:
    """To nobody else, and no leader that nobody waits for."""
    links = Links(cluster="palm", name="me")
    leader = replace(instance_of("one"), role="leader", term=9)
    others = instance_of("one", 1), instance_of("two")
    for instance in (leader, *others):
        links.add(instance, 0)
    for number in range(1, 6):
        for other in others:
            links.on_message(other.peer, number * HEARTBEAT_INTERVAL_NS)
        told = links.tick(number * HEARTBEAT_INTERVAL_NS, waits_for=lambda one: one == leader)
    assert [tell.control.unheard for tell in told if isinstance(tell, SendControl)] == ["", ONE, ""]  # type: ignore[union-attr]
    assert not any(tell.control.unheard for tell in links.tick(6 * HEARTBEAT_INTERVAL_NS))  # type: ignore[union-attr]


def test_a_leader_is_silenced_by_the_next_one_and_an_equal_by_nobody() -> None:
    """Each is named once. Who keeps the store of equal instances leads none of them."""
    links = links_to("one")
    beats(links, 5 * HEARTBEAT_INTERVAL_NS)
    next = replace(instance_of("one", 1), role="leader", term=9)
    assert links.silenced_by(replace(next, role="keeper")) == []
    assert [link.instance.peer for link in links.silenced_by(next)] == [ONE]
    links.add(next, 5 * HEARTBEAT_INTERVAL_NS)
    assert links.silenced_by(replace(next, functions=())) == []


def test_a_leader_is_outranked_by_who_was_elected_later_and_not_by_who_keeps_the_store() -> None:
    """Also where that one has been known for long."""
    links = links_to("one")
    later = instance_of("one", 1)
    for role, term, usable in (("worker", 0, True), ("keeper", 9, True), ("leader", 9, False)):
        links.add(replace(later, role=role, term=term), 0)
        assert links.of("one")[ONE].usable == usable


def test_more_bytes_may_be_on_their_way_where_they_arrive_quickly() -> None:
    """Twice as many once half of them came soon; as many as at first once some came late."""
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
        link.sent_bytes += sent * AHEAD_BYTES // 4
        assert link.unpinged_bytes == sent * AHEAD_BYTES // 4
        ping = links.ping(link, 0).control
        assert link.unpinged_bytes == 0
        assert isinstance(ping, Ping)
        links.on_message(ONE, took)
        links.on_control(ONE, Pong(ping.number))
        most.append(link.max_ahead_bytes // AHEAD_BYTES)
    assert most == [1, 1, 2, 2, 4, 4, 4, 4, 1] and not link.ahead_bytes


def test_a_link_forgets_what_routes_without_messages_had() -> None:
    """A client may use any number of routes, one after another."""
    link = links_to("one").get(ONE)
    assert link is not None
    routes = [parse_route(f"one.f{number}") for number in range(MAX_IDLE_WINDOWS + 1)]
    idle, used = link.window(Header(JOB, routes[0], 0)), link.window(Header(JOB, routes[1], 0))
    used.out = 1
    for route in routes:
        link.window(Header(JOB, route, 0))
    assert link.window(Header(JOB, routes[1], 0)) is used and link.window(Header(JOB, routes[0], 0)) is not idle

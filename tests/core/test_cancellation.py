"""Skipping messages that were cancelled or whose client has disconnected."""

from __future__ import annotations

from palm.core.effect import Abandon, Drained, Invoke, WatchClient
from palm.core.event import Cancelled, ClientGone, ControlReceived, DrainRequested, Finished, LinkClosed, Tick
from palm.core.message import Cancel, Header, Ping, Pong, Status, Welcome
from palm.core.route import parse_route
from palm.testing.harness import Item
from tests.core.nodes import BOTH, CLIENT, FIRST, JOB, OTHER_CLIENT, Client, Server, peer_of

ONCE = Header(JOB, FIRST, 0, at_most_once=True)


def cancelled(server: Server, *sequences: int) -> None:
    """Report that these messages were cancelled before they started."""
    [invoke] = server.of(Invoke)
    server.post(Finished(invoke.invoke_id, sequences, [b""] * len(sequences), [Status.CANCELLED] * len(sequences)))


# -- a message --------------------------------------------------------------------------------------------------------


def test_client_sends_cancel_to_the_instance_that_holds_the_message() -> None:
    """The message ends at once, and the others continue. An unsent message needs no `Cancel`."""
    client = Client()
    client.open()
    one = client.up()
    client.offer(b"a", b"b")
    other = client.up("one", 1)
    client.post(Cancelled(1, (1, 7)))
    assert client.controls_sent_to(one)[-1] == Cancel(JOB, (1,))
    assert not any(isinstance(word, Cancel) for word in client.controls_sent_to(other))
    assert client.delivered() == [Item(1, b"", Status.CANCELLED)]
    client.answer(0, 1)
    assert client.delivered()[1:] == [Item(0, b"r0")]


def test_cancel_of_a_resent_message_goes_to_every_instance() -> None:
    """The copies may be at different instances."""
    client = Client()
    client.open()
    one, two = client.up(), client.up(index=1)
    client.offer(b"a")
    client.alive(6, one, two)
    client.forget()
    client.post(Cancelled(1, (0,)))
    assert client.controls_sent_to(one) == client.controls_sent_to(two) == [Cancel(JOB, (0,))]


def test_cancel_of_a_message_that_waits_to_be_resent_reaches_its_first_stage() -> None:
    """A later stage has rejected one part, and the others may be queued."""
    client = Client()
    one, two = client.up("one"), client.up("two")
    client.open(["one.f", "two.g"])
    client.offer(b"a")
    client.answer(0, peer=two, statuses=[Status.BUSY], payloads=[b"two.g"])
    client.post(Cancelled(1, (0,)))
    assert client.controls_sent_to(one)[-1] == Cancel(JOB, (0,))


def test_cancelled_message_is_abandoned() -> None:
    """If it runs anyway, its result is dropped. A late duplicate does not run."""
    server = Server()
    server.receive(0, 1)
    server.post(ControlReceived(CLIENT, Cancel(JOB, (1,))))
    assert server.of(Abandon) == [Abandon(JOB, frozenset({1}))]
    server.finish()
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")] and server.node.in_flight == 0
    server.forget()
    server.receive(1, attempts=[2])
    assert server.invoked() == []


def test_cancel_follows_a_message_to_the_next_stage() -> None:
    server = Server()
    two = server.up("two")
    server.receive(0, 1, header=Header(JOB, BOTH, 0))
    server.finish(0)
    server.post(ControlReceived(CLIENT, Cancel(JOB, (0, 1))))
    assert server.controls_sent_to(two)[-1] == Cancel(JOB, (0,))


def test_cancel_travels_along_a_route_only_once() -> None:
    """Otherwise it would circle forever on a route that visits an instance twice."""
    server = Server()
    server.receive(0, header=Header(JOB, parse_route(["one.f", "two.f", "one.g"]), 0))
    server.finish()
    two = server.up("two")
    server.greet(two, server="two")
    server.receive(0, header=Header(JOB, parse_route(["one.f", "two.f", "one.g"]), 2), peer=two)
    for _ in range(3):
        server.post(ControlReceived(two, Cancel(JOB, (0,))))
    assert server.controls_sent_to(two).count(Cancel(JOB, (0,))) == 1


def test_cancel_from_an_unknown_peer_is_ignored() -> None:
    """The peer has not sent `Hello`."""
    server = Server()
    server.receive(0)
    server.post(ControlReceived(OTHER_CLIENT, Cancel(JOB, (0,))))
    assert server.of(Abandon) == []


# -- a client ---------------------------------------------------------------------------------------------------------


def left(server: Server, seconds: float = 1.5) -> None:
    """Close the client's connection and advance time."""
    server.post(LinkClosed(CLIENT))
    server.advance(seconds)


def test_nothing_starts_for_a_disconnected_client_until_it_returns() -> None:
    """It is then told what to resend, and gets the results of started messages."""
    server = Server()
    server.receive(0, 1)
    left(server)
    assert server.of(Abandon) == [Abandon(JOB, is_over=False)]
    cancelled(server, 1)
    server.finish(0)
    server.receive(2)  # through another stage
    assert server.sent() == [] and server.node.in_flight == 0
    server.greet(CLIENT)
    assert sorted(server.sent_to(CLIENT)) == [Item(0, b"<0>"), Item(1, b"", Status.BUSY)]
    server.forget()
    server.receive(0, 1, attempts=[1, 2])
    assert server.invoked() == [1]


def test_at_most_once_message_of_a_disconnected_client_is_accepted() -> None:
    """Rejecting it would make the client send it again."""
    server = Server()
    server.receive(0, header=ONCE)
    left(server)
    two = server.up("two")
    server.greet(two, server="two")
    server.receive(1, header=ONCE, peer=two)
    assert server.invoked() == [0, 1] and server.of(Abandon) == []


def test_quick_reconnect_abandons_nothing() -> None:
    """A connection reset does not mean that the client is dead."""
    server = Server()
    server.receive(0, 1)
    left(server, 0.6)
    server.greet(CLIENT)
    server.advance(0.6)
    assert server.of(Abandon) == []


def test_silence_alone_does_not_count_as_a_disconnect() -> None:
    """A client holding the GIL is silent too. Only a bounced probe shows that it is gone."""
    server = Server()
    server.receive(0)
    server.advance(5)
    assert server.controls_sent_to(CLIENT)[-1] == Welcome(1) and server.of(Abandon) == []
    server.post(LinkClosed(CLIENT))
    server.advance(0.5)
    assert server.of(Abandon) == [Abandon(JOB, is_over=False)]


def test_responsive_clients_are_not_probed() -> None:
    """No client is probed while the instance is idle."""
    server = Server()
    server.receive(0)
    for _ in range(10):
        server.advance(0.5)
        server.post(ControlReceived(CLIENT, Ping(1)))
    server.finish()
    server.forget()
    server.advance(10)
    assert Welcome(1) not in server.controls_sent_to(CLIENT)


def test_departure_of_a_client_without_jobs_affects_no_other_client() -> None:
    server = Server()
    server.greet(OTHER_CLIENT)
    server.receive(0)
    server.post(LinkClosed(OTHER_CLIENT))
    server.alive_at(3, CLIENT)
    assert server.of(Abandon) == []


def test_drain_waits_for_a_departed_client_with_at_most_once_results() -> None:
    """Other results can be recomputed, so they do not delay the drain."""
    for header, has_drained in ((Header(JOB, FIRST, 0), True), (ONCE, False)):
        server = Server()
        server.receive(0, 1, header=header)
        server.post(DrainRequested())
        notice = Pong(0, draining=True, drain_notice=1)
        assert server.controls_sent_to(CLIENT) == [Welcome(1), notice, Welcome(1)], (
            "the second one bounces if the client is gone"
        )
        server.post(LinkClosed(CLIENT))
        assert server.of(Abandon) == [Abandon(JOB, is_over=False)]
        server.finish()
        assert bool(server.of(Drained)) == has_drained
        assert server.of(WatchClient) == ([] if has_drained else [WatchClient(CLIENT)])
        server.greet(CLIENT)
        assert len(server.sent_to(CLIENT)) == 2 and server.of(Drained)


def test_drain_does_not_wait_for_a_client_whose_lease_has_expired() -> None:
    """If the client is connected again, it gets its results regardless."""
    for is_back in (False, True):
        server = Server()
        server.receive(0, header=ONCE)
        server.post(DrainRequested(), LinkClosed(CLIENT))
        server.finish()
        if is_back:
            server.greet(CLIENT)
        server.post(ClientGone(CLIENT))
        assert server.of(Drained) and len(server.sent_to(CLIENT)) == is_back


def test_client_whose_lease_has_expired_leaves_nothing_in_memory() -> None:
    server = Server()
    server.receive(0, header=ONCE)
    server.post(DrainRequested(), LinkClosed(CLIENT))
    server.finish()
    assert server.node._presence._looked_up == {CLIENT}

    server.post(ClientGone(CLIENT))

    assert server.node._presence._looked_up == set()


def test_drain_waits_a_second_for_a_client_that_never_connected() -> None:
    """A later stage can get messages first. For at-most-once results it asks the registry."""
    before = peer_of("one")
    for header, has_drained in ((Header(JOB, BOTH, 1), True), (Header(JOB, BOTH, 1, at_most_once=True), False)):
        server = Server(server="two", linked=False)
        server.greet(before, server="one")
        server.receive(0, header=header, peer=before)
        server.finish()
        server.post(DrainRequested())
        assert server.of(Drained) == server.of(WatchClient) == []
        server.advance(1.5)
        assert bool(server.of(Drained)) == has_drained
        assert server.of(WatchClient) == ([] if has_drained else [WatchClient(CLIENT)])
        server.post(ClientGone(CLIENT))
        assert server.of(Drained)


def test_quiet_client_is_probed_twice_a_second_regardless_of_extra_ticks() -> None:
    server = Server()
    server.receive(0)
    server.advance(1.5)
    server.forget()
    for _ in range(20):
        server.advance(0.1)
        server.post(Tick())
    assert server.controls_sent_to(CLIENT) == [Welcome(1)] * 4

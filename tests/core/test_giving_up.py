"""What nobody waits for is not begun: a client that gives up a message, and one whose link is closed."""

from __future__ import annotations

from palm.core.effect import Abandon, Drained, Invoke, SeekClient
from palm.core.event import Cancelled, ClientGone, ControlReceived, DrainAsked, Finished, LinkClosed, Tick
from palm.core.message import Cancel, Header, Ping, Status, Welcome
from palm.core.route import parse_route
from palm.testing.harness import Item
from tests.core.cast import BOTH, CLIENT, FIRST, JOB, OTHER_CLIENT, Client, Server, peer_of

ONCE = Header(JOB, FIRST, 0, at_most_once=True)


def cancelled(server: Server, *sequences: int) -> None:
    """The runtime says that these had not begun."""
    [invoke] = server.of(Invoke)
    server.post(Finished(invoke.ticket, sequences, [b""] * len(sequences), [Status.CANCELLED] * len(sequences)))


# -- a message --------------------------------------------------------------------------------------------------------


def test_a_client_tells_who_has_a_message_that_it_gives_up() -> None:
    """It ends at once; the others of its job go on, and what never left needs no word."""
    client = Client()
    client.open()
    one = client.up()
    client.offer(b"a", b"b")
    other = client.up("one", 1)
    client.post(Cancelled(1, (1, 7)))
    assert client.told(one)[-1] == Cancel(JOB, (1,))
    assert not any(isinstance(word, Cancel) for word in client.told(other))
    assert client.delivered() == [Item(1, b"", Status.CANCELLED)]
    client.answer(0, 1)
    assert client.delivered()[1:] == [Item(0, b"r0")]


def test_whoever_may_have_a_message_that_was_sent_again_is_told() -> None:
    """Its first copy may be with another instance than the second."""
    client = Client()
    client.open()
    one, two = client.up(), client.up(index=1)
    client.offer(b"a")
    client.alive(6, one, two)
    client.forget()
    client.post(Cancelled(1, (0,)))
    assert client.told(one) == client.told(two) == [Cancel(JOB, (0,))]


def test_a_message_that_is_given_up_need_not_run() -> None:
    """If it does, its result goes nowhere; a late copy of it is not run."""
    server = Server()
    server.receive(0, 1)
    server.post(ControlReceived(CLIENT, Cancel(JOB, (1,))))
    assert server.of(Abandon) == [Abandon(JOB, frozenset({1}))]
    server.finish()
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")] and server.node.in_flight == 0
    server.forget()
    server.receive(1, attempts=[2])
    assert server.invoked() == []


def test_the_word_follows_a_message_to_the_next_stage() -> None:
    """To the instance that has its result."""
    server = Server()
    two = server.up("two")
    server.receive(0, 1, header=Header(JOB, BOTH, 0))
    server.finish(0)
    server.post(ControlReceived(CLIENT, Cancel(JOB, (0, 1))))
    assert server.told(two)[-1] == Cancel(JOB, (0,))


def test_the_word_goes_along_a_route_once() -> None:
    """Which may visit an instance twice: it would go round for ever."""
    server = Server()
    server.receive(0, header=Header(JOB, parse_route(["one.f", "two.f", "one.g"]), 0))
    server.finish()
    two = server.up("two")
    server.greet(two)
    server.receive(0, header=Header(JOB, parse_route(["one.f", "two.f", "one.g"]), 2), peer=two)
    for _ in range(3):
        server.post(ControlReceived(two, Cancel(JOB, (0,))))
    assert server.told(two).count(Cancel(JOB, (0,))) == 1


def test_a_stranger_gives_up_nothing() -> None:
    """Who never said Hello has no word here."""
    server = Server()
    server.receive(0)
    server.post(ControlReceived(OTHER_CLIENT, Cancel(JOB, (0,))))
    assert server.of(Abandon) == []


# -- a client ---------------------------------------------------------------------------------------------------------


def left(server: Server, seconds: float = 1.5) -> None:
    """The client's link is closed, and time passes."""
    server.post(LinkClosed(CLIENT))
    server.advance(seconds)


def test_nothing_is_begun_for_a_client_whose_link_is_closed_until_it_is_back() -> None:
    """It hears then what it is to send again; what had begun has its result."""
    server = Server()
    server.receive(0, 1)
    left(server)
    assert server.of(Abandon) == [Abandon(JOB, is_over=False)]
    cancelled(server, 1)
    server.finish(0)
    server.receive(2)  # by way of another stage
    assert server.sent() == [] and server.node.in_flight == 0
    server.greet(CLIENT)
    assert sorted(server.sent_to(CLIENT)) == [Item(0, b"<0>"), Item(1, b"", Status.BUSY)]
    server.forget()
    server.receive(0, 1, attempts=[1, 2])
    assert server.invoked() == [1]


def test_what_must_not_run_twice_is_taken_from_a_client_that_is_away() -> None:
    """It goes out once: to turn it away would have it sent again."""
    server = Server()
    server.receive(0, header=ONCE)
    left(server)
    two = server.up("two")
    server.greet(two)
    server.receive(1, header=ONCE, peer=two)
    assert server.invoked() == [0, 1] and server.of(Abandon) == []


def test_a_link_that_is_dialed_again_at_once_costs_nothing() -> None:
    """A connection that was reset is no dead client."""
    server = Server()
    server.receive(0, 1)
    left(server, 0.6)
    server.greet(CLIENT)
    server.advance(0.6)
    assert server.of(Abandon) == []


def test_silence_alone_is_no_closed_link() -> None:
    """A client that keeps its GIL for long is silent; a word that comes back tells it from one that is dead."""
    server = Server()
    server.receive(0)
    server.advance(5)
    assert server.told(CLIENT)[-1] == Welcome(1) and server.of(Abandon) == []
    server.post(LinkClosed(CLIENT))
    server.advance(0.5)
    assert server.of(Abandon) == [Abandon(JOB, is_over=False)]


def test_clients_that_are_heard_are_not_asked() -> None:
    """Nor is anybody while nothing is to be done."""
    server = Server()
    server.receive(0)
    for _ in range(10):
        server.advance(0.5)
        server.post(ControlReceived(CLIENT, Ping(1)))
    server.finish()
    server.forget()
    server.advance(10)
    assert Welcome(1) not in server.told(CLIENT)


def test_a_client_that_leaves_without_a_job_takes_nothing_with_it() -> None:
    """While the messages of others run."""
    server = Server()
    server.greet(OTHER_CLIENT)
    server.receive(0)
    server.post(LinkClosed(OTHER_CLIENT))
    server.alive_at(3, CLIENT)
    assert server.of(Abandon) == []


def test_a_drain_waits_for_a_client_that_is_gone_with_what_must_not_run_twice() -> None:
    """Everything else is asked for anew, should the client live: no drain is longer for it."""
    for header, has_drained in ((Header(JOB, FIRST, 0), True), (ONCE, False)):
        server = Server()
        server.receive(0, 1, header=header)
        server.post(DrainAsked())
        assert server.told(CLIENT) == [Welcome(1)] * 2, "a word that comes back where nobody is"
        server.post(LinkClosed(CLIENT))
        assert server.of(Abandon) == [Abandon(JOB, is_over=False)]
        server.finish()
        assert bool(server.of(Drained)) == has_drained
        assert server.of(SeekClient) == ([] if has_drained else [SeekClient(CLIENT)])
        server.greet(CLIENT)
        assert len(server.sent_to(CLIENT)) == 2 and server.of(Drained)


def test_a_drain_waits_for_nobody_whose_lease_is_over() -> None:
    """Unless it is back: then its answers go to it, whatever the registry says."""
    for is_back in (False, True):
        server = Server()
        server.receive(0, header=ONCE)
        server.post(DrainAsked(), LinkClosed(CLIENT))
        server.finish()
        if is_back:
            server.greet(CLIENT)
        server.post(ClientGone(CLIENT))
        assert server.of(Drained) and len(server.sent_to(CLIENT)) == is_back


def test_a_drain_waits_a_second_for_a_client_that_has_never_dialed() -> None:
    """A later stage may have its messages before its link, or without one, as the client has died. For what must not
    run twice, the registry is asked."""
    before = peer_of("one")
    for header, has_drained in ((Header(JOB, BOTH, 1), True), (Header(JOB, BOTH, 1, at_most_once=True), False)):
        server = Server(server="two", linked=False)
        server.greet(before)
        server.receive(0, header=header, peer=before)
        server.finish()
        server.post(DrainAsked())
        assert server.of(Drained) == server.of(SeekClient) == []
        server.advance(1.5)
        assert bool(server.of(Drained)) == has_drained
        assert server.of(SeekClient) == ([] if has_drained else [SeekClient(CLIENT)])
        server.post(ClientGone(CLIENT))
        assert server.of(Drained)


def test_a_quiet_client_is_asked_twice_a_second_however_often_somebody_looks_at_the_clock() -> None:
    server = Server()
    server.receive(0)
    server.advance(1.5)
    server.forget()
    for _ in range(20):
        server.advance(0.1)
        server.post(Tick())
    assert server.told(CLIENT) == [Welcome(1)] * 4

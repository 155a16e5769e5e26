"""The node of a server instance: where its answers go, and who hears of those that went to an instance that died."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.effect import Abandon, Follow, Send
from palm.core.event import Bounced, ControlReceived, InstanceDown, InstanceUp
from palm.core.limits import QUEUED_BYTES
from palm.core.message import (
    Batch,
    Done,
    Header,
    LostMessages,
    Ping,
    Pong,
    Status,
)
from palm.core.peers.callers import Callers
from palm.core.route import parse_route
from palm.core.server import forwarder, outbox, replies
from palm.core.server.forwarder import MAX_EXPECTED_SERVERS
from palm.testing.harness import NS, Item
from tests.core.cast import BOTH, CLIENT, JOB, OTHER_CLIENT, Server, batch_of, instance_of, peer_of, talk

S = NS
CHAINED = Header(JOB, BOTH, 0)


# -- the next stage ---------------------------------------------------------------------------------------------------


def test_answers_wait_for_an_instance_of_the_next_server() -> None:
    """They are parked while there is none, and go with the first that appears."""
    server = Server()
    server.receive(0, header=CHAINED)
    server.finish()
    assert server.sent() == []
    two = server.up("two")
    assert server.sent_to(two) == [Item(0, b"<0>")]
    assert server.of(Send)[0].batch.header == CHAINED.at(1)


def test_the_next_server_is_looked_for_before_there_is_something_for_it() -> None:
    """The registry may be away when there is. Callers may name any server, so their word counts only so often."""
    server = Server()
    server.post(
        ControlReceived(CLIENT, Ping(1, onward=("two",))), ControlReceived(CLIENT, Ping(2, onward=("two", "three")))
    )
    assert server.of(Follow) == [Follow("two"), Follow("three")]
    names = tuple(f"made-up-{number}" for number in range(100))
    server.post(ControlReceived(CLIENT, Ping(3, onward=names)))
    assert len(server.of(Follow)) == MAX_EXPECTED_SERVERS
    server.receive(0, header=Header(JOB, parse_route(["one.f", "late.f"]), 0))
    server.finish()
    assert server.of(Follow)[-1] == Follow("late")


def test_answers_wait_while_every_next_instance_is_suspected() -> None:
    """Suspected: nothing is sent; heard again: what waited goes at once."""
    server = Server()
    two = server.up("two")
    server.advance(3)
    server.receive(0, header=CHAINED)
    server.finish()
    assert server.sent() == []
    server.post(ControlReceived(two, Pong(1)))
    assert server.sent_to(two) == [Item(0, b"<0>")]


def test_a_parked_answer_has_less_time_left_when_it_goes() -> None:
    """The deadline runs on while it waits."""
    server = Server()
    server.receive(0, header=CHAINED, remaining=10 * S)
    server.finish()
    talk(server, 4)
    server.up("two")
    assert server.of(Send)[-1].batch.remaining == 6 * S


def test_answers_wait_for_a_client_that_is_not_linked_yet() -> None:
    """The last stage may be faster than the client's own link to it."""
    server = Server(server="two", linked=False)
    server.greet(peer_of("one"))
    server.receive(0, header=Header(JOB, BOTH, 1), peer=peer_of("one"))
    server.finish()
    assert server.sent() == []
    server.greet(CLIENT)
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")]


def test_an_instance_without_the_function_gets_nothing() -> None:
    """While instances of one server differ, only those that list the function are sent to."""
    server = Server()
    server.up("two", 0, functions=("f",))
    server.receive(0, header=CHAINED)
    server.finish()
    assert server.sent() == []
    other = server.up("two", 1, functions=("f", "g"))
    assert server.sent_to(other) == [Item(0, b"<0>")]


def test_results_go_to_the_instance_with_the_fewest_unfinished_ones() -> None:
    server = Server()
    slow, fast = server.up("two", 0), server.up("two", 1)
    for sequence in range(5):
        server.receive(sequence, header=CHAINED)
        server.finish(sequence)
        server.post(ControlReceived(fast, Done(CHAINED.at(1).flow, 1)))
    assert [item.sequence for item in server.sent_to(slow)] == [0]
    assert [item.sequence for item in server.sent_to(fast)] == [1, 2, 3, 4]


def test_a_repeat_goes_to_the_same_next_instance() -> None:
    """So that it finds its memory there: whatever the loads are by then."""
    server = Server()
    first, second = server.up("two", 0), server.up("two", 1)
    server.receive(0, header=CHAINED)
    server.finish()
    [took] = [peer for peer in (first, second) if server.sent_to(peer)]
    server.post(ControlReceived(took, Pong(1, in_flight=100)))
    server.forget()
    server.receive(0, header=CHAINED, attempts=[2])
    assert server.sent_to(took) == [Item(0, b"<0>")] and server.invoked() == []


def test_a_repeat_goes_elsewhere_once_that_instance_is_gone() -> None:
    """Or suspected, or draining: to one that can take it."""
    server = Server()
    first, second = server.up("two", 0), server.up("two", 1)
    server.receive(0, header=CHAINED)
    server.finish()
    took, other = (first, second) if server.sent_to(first) else (second, first)
    server.post(InstanceDown("two", took))
    server.forget()
    server.receive(0, header=CHAINED, attempts=[2])
    assert server.sent_to(other) == [Item(0, b"<0>")]


def test_what_bounces_off_one_instance_goes_to_another() -> None:
    """It did not arrive: the bounced one is suspect until it is heard."""
    server = Server()
    first, second = server.up("two", 0), server.up("two", 1)
    server.receive(0, header=CHAINED)
    server.finish()
    [send] = server.of(Send)
    other = second if send.peer == first else first
    server.forget()
    server.post(Bounced(send.peer, send.batch, "unreachable"))
    assert server.sent_to(other) == [Item(0, b"<0>")]


def test_a_repeat_that_bounces_goes_nowhere_else() -> None:
    """The first copy may have arrived, and have ended that instance: the client decides whether it runs again."""
    server = Server()
    server.up("two", 0), server.up("two", 1)
    server.receive(0, header=CHAINED)
    server.finish()
    server.forget()
    server.receive(0, header=CHAINED, attempts=[2])
    [send] = server.of(Send)
    server.forget()
    server.post(Bounced(send.peer, send.batch, "unreachable"))
    assert server.sent() == []


def test_what_bounces_off_the_only_instance_waits_until_it_is_heard() -> None:
    """No hot loop against a peer that does not read."""
    server = Server()
    two = server.up("two")
    server.receive(0, header=CHAINED)
    server.finish()
    [send] = server.of(Send)
    server.forget()
    server.post(Bounced(two, send.batch, "full"))
    assert server.sent() == []
    server.post(ControlReceived(two, Pong(1)))
    assert server.sent_to(two) == [Item(0, b"<0>")]


def test_a_silent_leader_is_named_to_its_workers_once_something_waits_for_it() -> None:
    """Before that nobody misses it."""
    server, leader, worker = Server(), instance_of("two"), instance_of("two", 1)
    server.post(InstanceUp(replace(leader, role="leader", term=5)), InstanceUp(replace(worker, role="worker")))
    for missed in ("", leader.peer):
        server.forget()
        server.alive_at(4, worker.peer)
        assert [ping.unheard for ping in server.told(worker.peer) if isinstance(ping, Ping)][-1] == missed
        if not missed:
            server.receive(0, header=CHAINED)
            server.finish()


def test_what_never_reached_an_instance_is_not_lost_with_it() -> None:
    """It waits for the next one, and no death counts for it."""
    server = Server()
    two = server.up("two")
    server.receive(0, header=CHAINED)
    server.finish()
    [send] = server.of(Send)
    server.forget()
    server.post(Bounced(two, send.batch, "unreachable"), InstanceDown("two", two))
    assert server.told(CLIENT) == []
    assert server.sent_to(server.up("two", 1)) == [Item(0, b"<0>")]


def test_what_bounces_off_the_client_waits_for_its_greeting() -> None:
    """Its link broke: it dials and greets again, and then gets it."""
    server = Server()
    server.receive(0)
    server.finish()
    [send] = server.of(Send)
    server.forget()
    server.post(Bounced(CLIENT, send.batch, "unreachable"), ControlReceived(CLIENT, Ping(1)))
    assert server.sent() == []
    server.greet(CLIENT)
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")]


def test_after_a_bounce_further_results_wait_for_the_clients_greeting_too() -> None:
    """Its link is known to be broken: nothing more is thrown at it."""
    server = Server()
    server.receive(0, 1)
    server.finish(0)
    [send] = server.of(Send)
    server.post(Bounced(CLIENT, send.batch, "unreachable"))
    server.forget()
    server.finish(1)
    assert server.sent() == []
    server.greet(CLIENT)
    assert server.sent_to(CLIENT) == [Item(0, b"<0>"), Item(1, b"<1>")]


def test_a_caller_that_is_slow_to_read_gets_the_rest_whenever_it_speaks() -> None:
    """It is no stranger by that: it stays linked, and what it sends meanwhile is taken."""
    server = Server()
    server.receive(0, 1)
    server.finish(0)
    [send] = server.of(Send)
    server.post(Bounced(CLIENT, send.batch, "full"))
    server.forget()
    server.finish(1)
    server.receive(2)
    assert server.sent() == [] and server.invoked() == [2]
    server.post(ControlReceived(CLIENT, Ping(1)))
    assert server.sent_to(CLIENT) == [Item(0, b"<0>"), Item(1, b"<1>")]
    server.forget()
    server.finish(2)
    assert server.sent_to(CLIENT) == [Item(2, b"<2>")]


def test_nothing_more_is_run_for_a_caller_that_has_much_to_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """What of it has not begun is given back, and what comes is turned away, until it has taken some."""
    monkeypatch.setattr(replies, "ENOUGH_BYTES", 5)
    server = Server()
    server.receive(0, 1, 2)
    server.finish(0)
    [send] = server.of(Send)
    server.post(Bounced(CLIENT, send.batch, "full"))
    assert server.of(Abandon) == []
    server.finish(1)
    assert server.of(Abandon) == [Abandon(JOB, is_over=False)]
    server.forget()
    server.receive(3)
    assert server.invoked() == [] and server.sent() == []
    server.post(ControlReceived(CLIENT, Ping(1)))
    assert server.sent_to(CLIENT) == [Item(0, b"<0>"), Item(1, b"<1>"), Item(3, b"", Status.BUSY)]
    server.receive(3)
    assert server.invoked() == [3]


def test_a_caller_that_neither_reads_nor_speaks_counts_as_gone() -> None:
    """What of it has not begun is given back; should it return, it is told so."""
    server = Server()
    server.receive(0, 1)
    server.finish(0)
    [send] = server.of(Send)
    server.post(Bounced(CLIENT, send.batch, "full"))
    for _ in range(6):
        server.advance(0.5)
    assert server.of(Abandon) == [Abandon(JOB, is_over=False)]


def test_what_is_parked_is_bounded_and_nothing_is_lost_by_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Over the bound an answer is kept in memory only: the client asks for it again."""
    monkeypatch.setattr(forwarder, "MAX_IN_FLIGHT", 2)
    server = Server(max_in_flight=2)
    for sequence in range(3):
        server.receive(sequence, header=CHAINED)
        server.finish(sequence)
    two = server.up("two")
    assert [item.sequence for item in server.sent_to(two)] == [0, 1]
    server.receive(2, header=CHAINED, attempts=[2])
    assert [item.sequence for item in server.sent_to(two)] == [0, 1, 2] and server.invoked() == [0, 1, 2]


@pytest.mark.parametrize("at_most_once", [False, True])
def test_what_is_parked_for_one_peer_is_bounded_in_bytes(at_most_once: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Over the bound an answer is had by asking for it again. What must not run twice is in memory, and waits."""
    monkeypatch.setattr(outbox, "QUEUED_BYTES", 9)
    server = Server()
    header = Header(JOB, BOTH, 0, at_most_once=at_most_once)
    for sequence in range(4):
        server.receive(sequence, header=header)
        server.finish(sequence)
    two = server.up("two")
    assert [item.sequence for item in server.sent_to(two)] == ([0, 1, 2, 3] if at_most_once else [0, 1, 2])
    server.receive(3, header=header, attempts=[2])
    assert server.sent_to(two)[-1].payload == b"<3>" and server.invoked() == [0, 1, 2, 3]
    server.post(InstanceDown("two", two))
    server.receive(4, header=header)
    server.finish(4)
    assert server.sent_to(server.up("two", 1))[-1].payload == b"<4>", "there is room again"


def test_what_has_ended_goes_on_with_what_is_left_of_its_time() -> None:
    """Without a result, or as a failure: else it would expire at the next stage."""
    server = Server()
    two = server.up("two")
    server.receive(0, header=CHAINED, remaining=5 * S, statuses=[Status.EMPTY])
    server.receive(0, header=CHAINED, remaining=4 * S, attempts=[2])
    assert [(send.peer, send.batch.remaining) for send in server.of(Send)] == [(two, 5 * S), (two, 4 * S)]
    assert not server.invoked()


def test_what_is_dropped_makes_room() -> None:
    """Its client is gone; it may come back."""
    held = replies.Replies(Callers(peer=peer_of("one"), server="one", cluster="palm"), 10)
    for _ in range(2):
        held.send(batch_of(0, payloads=[bytes(QUEUED_BYTES)]), 0)
        assert held.count == 1 and held.has_enough(CLIENT)
        held.drop(CLIENT)
    assert not held.count


# -- what went to the dead --------------------------------------------------------------------------------------------


def sent_on(*sequences: int) -> Server:
    """A server that has run these and sent them on to the only instance of the second stage."""
    server = Server()
    server.receive(*sequences, header=Header(JOB, BOTH, 0))
    server.finish()
    server.up("two")
    return server


def test_a_client_is_told_what_went_to_an_instance_that_died() -> None:
    """At or above the watermark, of its own jobs: it knows what of that has ended."""
    server = sent_on(0, 1, 2)
    server.receive(3, header=Header(JOB, BOTH, 0), watermark=1)
    server.post(Bounced(peer_of("two"), Batch(Header(JOB, BOTH, 1), 0, [], []), "unreachable"))
    server.post(InstanceDown("two", peer_of("two")))
    [word] = [word for word in server.told(CLIENT) if isinstance(word, LostMessages)]
    assert word == LostMessages(7, 1, "two", peer_of("two"), (1, 2), True)


def test_an_instance_that_lost_its_lease_and_not_its_life_is_no_death() -> None:
    """It was heard of a moment ago: what went to it is asked for again, and suspected of nothing."""
    server = sent_on(0)
    server.post(InstanceDown("two", peer_of("two")))
    [word] = [word for word in server.told(CLIENT) if isinstance(word, LostMessages)]
    assert not word.suspect


@pytest.mark.parametrize("once", [False, True])
def test_a_client_is_told_what_a_silent_leader_has_once_another_leads(once: bool) -> None:
    """It sends that again, as the silent one may be dead. What must not run twice waits for the silent one's answer."""
    server = Server()
    header = Header(JOB, BOTH, 0, at_most_once=once)
    absent = Header(JOB._replace(client=OTHER_CLIENT), BOTH, 0)
    server.post(InstanceUp(replace(instance_of("two"), role="leader", term=1)))
    server.receive(0, header=header)
    server.receive(0, header=absent)
    server.finish()
    server.receive(0, header=Header(JOB._replace(number=2), BOTH, 0))
    server.alive_at(10)
    server.post(InstanceUp(replace(instance_of("two", 1), role="leader", term=2)))
    words = [word for word in server.told(CLIENT) if isinstance(word, LostMessages)]
    assert words == ([] if once else [LostMessages(7, 1, "two", peer_of("two"), (0,), False)])
    assert not [word for word in server.told(OTHER_CLIENT) if isinstance(word, LostMessages)], "it has no link"


def test_a_leader_dies_of_no_message() -> None:
    """What it had was with its workers, whose deaths count."""
    server = sent_on(0)
    server.post(InstanceUp(replace(instance_of("two"), role="leader", term=1)))
    server.post(InstanceDown("two", peer_of("two"), died=True))
    [word] = [word for word in server.told(CLIENT) if isinstance(word, LostMessages)]
    assert not word.suspect


def test_nobody_is_told_of_an_instance_that_drained() -> None:
    """It has handed over all that it had."""
    server = sent_on(0, 1, 2)
    server.up("two", draining=True)
    server.post(InstanceDown("two", peer_of("two")))
    assert not [word for word in server.told(CLIENT) if isinstance(word, LostMessages)]


def test_what_went_elsewhere_since_is_a_death_and_nothing_to_be_sent_again() -> None:
    """A repeat that was answered from memory went to another instance; it may all the same have ended the first."""
    server = sent_on(0, 1)
    server.alive_at(3)
    other = server.up("two", 1)
    server.receive(0, header=Header(JOB, BOTH, 0), attempts=[2])
    assert [item.sequence for item in server.sent_to(other)] == [0]
    server.post(InstanceDown("two", peer_of("two")))
    words = [word for word in server.told(CLIENT) if isinstance(word, LostMessages)]
    assert [(word.sequences, word.kept) for word in words] == [((1,), False), ((0,), True)]

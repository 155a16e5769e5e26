"""Where a server's node sends results, and how it reports those sent to an instance that died."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.effect import Abandon, Send, WatchServer
from palm.core.event import Bounced, ControlReceived, DrainRequested, InstanceDown, InstanceUp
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
from tests.core.nodes import (
    BOTH,
    CLIENT,
    JOB,
    OTHER_CLIENT,
    Server,
    batch_of,
    hello_to,
    instance_of,
    peer_of,
    send_heartbeats,
)

S = NS
CHAINED = Header(JOB, BOTH, 0)


# -- the next stage ---------------------------------------------------------------------------------------------------


def test_results_wait_for_an_instance_of_the_next_server() -> None:
    """They go to the first one that appears."""
    server = Server()
    server.receive(0, header=CHAINED)
    server.finish()
    assert server.sent() == []
    two = server.up("two")
    assert server.sent_to(two) == [Item(0, b"<0>")]
    assert server.of(Send)[0].batch.header == CHAINED.at_stage(1)


def test_next_server_is_looked_up_before_there_are_results_for_it() -> None:
    """The registry may be down later. Callers can name any server, so the number is limited."""
    server = Server()
    server.post(
        ControlReceived(CLIENT, Ping(1, onward=("two",))), ControlReceived(CLIENT, Ping(2, onward=("two", "three")))
    )
    assert server.of(WatchServer) == [WatchServer("two"), WatchServer("three")]
    names = tuple(f"made-up-{number}" for number in range(100))
    server.post(ControlReceived(CLIENT, Ping(3, onward=names)))
    assert len(server.of(WatchServer)) == MAX_EXPECTED_SERVERS
    server.receive(0, header=Header(JOB, parse_route(["one.f", "late.f"]), 0))
    server.finish()
    assert server.of(WatchServer)[-1] == WatchServer("late")


def test_results_wait_while_every_next_instance_is_suspected() -> None:
    """They are sent as soon as one responds."""
    server = Server()
    server.expect("two")
    two = server.up("two")
    server.advance(3)
    server.receive(0, header=CHAINED)
    server.finish()
    assert server.sent() == []
    server.post(ControlReceived(two, Pong(1)))
    assert server.sent_to(two) == [Item(0, b"<0>")]


def test_queued_result_has_less_time_left_when_it_is_sent() -> None:
    server = Server()
    server.receive(0, header=CHAINED, remaining=10 * S)
    server.finish()
    send_heartbeats(server, 4)
    server.up("two")
    assert server.of(Send)[-1].batch.remaining == 6 * S


def test_results_wait_for_a_client_that_has_not_connected_yet() -> None:
    """The route may be faster than the client's connection to its last stage."""
    server = Server(server="two", linked=False)
    server.greet(peer_of("one"), server="one")
    server.receive(0, header=Header(JOB, BOTH, 1), peer=peer_of("one"))
    server.finish()
    assert server.sent() == []
    server.greet(CLIENT)
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")]


def test_instance_without_the_function_gets_nothing() -> None:
    """Instances of one server may differ during a deploy."""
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
        server.post(ControlReceived(fast, Done(CHAINED.at_stage(1).flow, 1)))
    assert [item.sequence for item in server.sent_to(slow)] == [0]
    assert [item.sequence for item in server.sent_to(fast)] == [1, 2, 3, 4]


def test_duplicate_goes_to_the_same_next_instance() -> None:
    """That instance has the dedup entry, so load is ignored."""
    server = Server()
    first, second = server.up("two", 0), server.up("two", 1)
    server.receive(0, header=CHAINED)
    server.finish()
    [took] = [peer for peer in (first, second) if server.sent_to(peer)]
    server.post(ControlReceived(took, Pong(1, in_flight=100)))
    server.forget()
    server.receive(0, header=CHAINED, attempts=[2])
    assert server.sent_to(took) == [Item(0, b"<0>")] and server.invoked() == []


def test_duplicate_goes_elsewhere_once_that_instance_is_gone() -> None:
    """The same applies if it is suspected or draining."""
    server = Server()
    first, second = server.up("two", 0), server.up("two", 1)
    server.receive(0, header=CHAINED)
    server.finish()
    took, other = (first, second) if server.sent_to(first) else (second, first)
    server.post(InstanceDown("two", took))
    server.forget()
    server.receive(0, header=CHAINED, attempts=[2])
    assert server.sent_to(other) == [Item(0, b"<0>")]


def test_bounced_result_goes_to_another_instance() -> None:
    """The first instance is suspected until it responds."""
    server = Server()
    first, second = server.up("two", 0), server.up("two", 1)
    server.receive(0, header=CHAINED)
    server.finish()
    [send] = server.of(Send)
    other = second if send.peer == first else first
    server.forget()
    server.post(Bounced(send.peer, send.batch, "unreachable"))
    assert server.sent_to(other) == [Item(0, b"<0>")]


def test_bounced_repeat_is_not_sent_elsewhere() -> None:
    """The first copy may have crashed that instance, so the client decides."""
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


def test_result_bounced_by_the_only_instance_waits_until_it_responds() -> None:
    """This prevents a busy loop."""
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


def test_silent_leader_is_reported_to_its_workers_once_results_wait_for_it() -> None:
    server, leader, worker = Server(), instance_of("two"), instance_of("two", 1)
    server.expect("two")
    server.post(InstanceUp(replace(leader, role="leader", term=5)), InstanceUp(replace(worker, role="worker")))
    for missed in ("", leader.peer):
        server.forget()
        server.alive_at(4, worker.peer)
        assert [ping.unheard for ping in server.controls_sent_to(worker.peer) if isinstance(ping, Ping)][-1] == missed
        if not missed:
            server.receive(0, header=CHAINED)
            server.finish()


def test_result_that_never_reached_an_instance_is_not_lost_with_it() -> None:
    """It waits for the next instance, and counts no death."""
    server = Server()
    two = server.up("two")
    server.receive(0, header=CHAINED)
    server.finish()
    [send] = server.of(Send)
    server.forget()
    server.post(Bounced(two, send.batch, "unreachable"), InstanceDown("two", two))
    assert server.controls_sent_to(CLIENT) == []
    assert server.sent_to(server.up("two", 1)) == [Item(0, b"<0>")]


def test_result_bounced_by_the_client_waits_for_its_hello() -> None:
    """The client gets it after reconnecting."""
    server = Server()
    server.receive(0)
    server.finish()
    [send] = server.of(Send)
    server.forget()
    server.post(Bounced(CLIENT, send.batch, "unreachable"), ControlReceived(CLIENT, Ping(1)))
    assert server.sent() == []
    server.greet(CLIENT)
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")]


def test_after_a_bounce_later_results_also_wait_for_the_clients_hello() -> None:
    """The connection is known to be broken."""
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


def test_slow_reader_gets_the_remaining_results_at_its_next_heartbeat() -> None:
    """It stays connected, and its new messages are accepted."""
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


def test_nothing_more_runs_for_a_caller_with_many_unread_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its unstarted and new messages are rejected until it reads some."""
    monkeypatch.setattr(replies, "PAUSE_THRESHOLD_BYTES", 5)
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


def test_caller_that_neither_reads_nor_sends_counts_as_gone() -> None:
    """Its unstarted messages are abandoned, and it is told if it returns."""
    server = Server()
    server.receive(0, 1)
    server.finish(0)
    [send] = server.of(Send)
    server.post(Bounced(CLIENT, send.batch, "full"))
    for _ in range(6):
        server.advance(0.5)
    assert server.of(Abandon) == [Abandon(JOB, is_over=False)]


def test_queued_results_are_limited_in_number_without_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    """An excess result stays in the dedup table until the client resends."""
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
def test_queued_results_for_one_peer_are_limited_in_bytes(at_most_once: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client recovers an excess result by resending. At-most-once results are exempt."""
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


def test_ended_message_is_forwarded_with_its_remaining_time() -> None:
    """Otherwise an empty or failed message would expire at the next stage."""
    server = Server()
    two = server.up("two")
    server.receive(0, header=CHAINED, remaining=5 * S, statuses=[Status.EMPTY])
    server.receive(0, header=CHAINED, remaining=4 * S, attempts=[2])
    assert [(send.peer, send.batch.remaining) for send in server.of(Send)] == [(two, 5 * S), (two, 4 * S)]
    assert not server.invoked()


def test_dropped_results_free_their_buffer_space() -> None:
    """Their client is gone, but may return."""
    held = replies.Replies(Callers(peer=peer_of("one"), server="one", cluster="palm"), 10)
    for _ in range(2):
        held.send(batch_of(0, payloads=[bytes(QUEUED_BYTES)]), 0)
        assert held.count == 1 and held.is_backlogged(CLIENT)
        held.pop_buffered(CLIENT)
    assert not held.count


# -- results sent to dead instances -----------------------------------------------------------------------------------


def server_that_forwarded(*sequences: int) -> Server:
    """A server that has run these and sent them on to the only instance of the second stage."""
    server = Server()
    server.receive(*sequences, header=Header(JOB, BOTH, 0))
    server.finish()
    server.up("two")
    return server


def test_client_is_told_which_messages_went_to_a_dead_instance() -> None:
    """The report covers its own messages at or above the watermark."""
    server = server_that_forwarded(0, 1, 2)
    server.receive(3, header=Header(JOB, BOTH, 0), watermark=1)
    server.post(Bounced(peer_of("two"), Batch(Header(JOB, BOTH, 1), 0, [], []), "unreachable"))
    server.post(InstanceDown("two", peer_of("two")))
    [report] = [report for report in server.controls_sent_to(CLIENT) if isinstance(report, LostMessages)]
    assert report == LostMessages(7, 1, "two", peer_of("two"), (1, 2), True)


def test_instance_that_only_lost_its_lease_is_not_reported_as_a_death() -> None:
    """Its messages are resent, but are not suspects."""
    server = server_that_forwarded(0)
    server.post(InstanceDown("two", peer_of("two")))
    [report] = [report for report in server.controls_sent_to(CLIENT) if isinstance(report, LostMessages)]
    assert not report.suspect


@pytest.mark.parametrize("once", [False, True])
def test_client_is_told_what_a_silent_leader_held_once_it_is_replaced(once: bool) -> None:
    """At-most-once messages keep waiting for that leader's answer."""
    server = Server()
    header = Header(JOB, BOTH, 0, at_most_once=once)
    absent = Header(JOB._replace(client=OTHER_CLIENT), BOTH, 0)
    server.post(InstanceUp(instance_of("two", role="leader", term=1)))
    server.receive(0, header=header)
    server.receive(0, header=absent)
    server.finish()
    server.receive(0, header=Header(JOB._replace(number=2), BOTH, 0))
    server.alive_at(10)
    server.post(InstanceUp(instance_of("two", 1, role="leader", term=2)))
    reports = [report for report in server.controls_sent_to(CLIENT) if isinstance(report, LostMessages)]
    assert reports == ([] if once else [LostMessages(7, 1, "two", peer_of("two"), (0,), False)])
    assert not [report for report in server.controls_sent_to(OTHER_CLIENT) if isinstance(report, LostMessages)], (
        "the client is not connected"
    )


def test_messages_of_a_dead_leader_are_not_suspects() -> None:
    """Its workers ran them, and only their deaths count."""
    server = server_that_forwarded(0)
    server.post(InstanceUp(instance_of("two", role="leader", term=1)))
    server.post(InstanceDown("two", peer_of("two"), died=True))
    [report] = [report for report in server.controls_sent_to(CLIENT) if isinstance(report, LostMessages)]
    assert not report.suspect


def test_drained_instance_is_not_reported() -> None:
    """It handed over all its messages."""
    server = server_that_forwarded(0, 1, 2)
    server.up("two", draining=True)
    server.post(InstanceDown("two", peer_of("two")))
    assert not [report for report in server.controls_sent_to(CLIENT) if isinstance(report, LostMessages)]


def test_moved_result_counts_a_death_but_is_not_resent() -> None:
    """It has gone to another instance since, but may have crashed the first."""
    server = server_that_forwarded(0, 1)
    server.alive_at(3)
    other = server.up("two", 1)
    server.receive(0, header=Header(JOB, BOTH, 0), attempts=[2])
    assert [item.sequence for item in server.sent_to(other)] == [0]
    server.post(InstanceDown("two", peer_of("two")))
    reports = [report for report in server.controls_sent_to(CLIENT) if isinstance(report, LostMessages)]
    assert [(report.sequences, report.kept) for report in reports] == [((1,), False), ((0,), True)]


@pytest.mark.parametrize("status", [Status.FAILED, Status.EXPIRED, Status.EMPTY])
def test_message_that_has_ended_is_not_returned_to_its_sender_as_a_payload(status: Status) -> None:
    """The sender would pass it on again without its status, and the function would run on an error or on nothing."""
    server, sender = Server(server="two"), peer_of("one")
    server.post(ControlReceived(sender, hello_to(server.peer, server="one")), DrainRequested())
    server.receive(0, 1, peer=sender, header=CHAINED.at_stage(1), statuses=[status, Status.OK])
    assert server.sent_to(sender) == [Item(1, b"1", Status.AWAY)]
    assert server.sent_to(CLIENT) == [Item(0, b"0", status)]

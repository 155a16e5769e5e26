"""The basic behaviour of a server's node: running, rejecting and draining."""

from __future__ import annotations

import pytest

from palm.core.effect import Drained, Invoke, Send, SendControl, WatchServer
from palm.core.event import ControlReceived, DrainRequested, Finished, FunctionsUnavailable, Malformed
from palm.core.message import (
    Done,
    Failure,
    Has,
    Header,
    JobId,
    Pong,
    Status,
    WhoHas,
)
from palm.core.route import parse_route
from palm.core.server.node import ServerNode
from palm.testing.harness import NS, Harness, Item
from palm.wire.fold import encode_parts
from tests.core.nodes import BEGIN, BOTH, CLIENT, FIRST, JOB, OTHER_CLIENT, Server, peer_of

S = NS
CHAINED = Header(JOB, BOTH, 0)


# -- running ----------------------------------------------------------------------------------------------------------


def test_batch_is_run_and_its_results_go_to_the_client() -> None:
    server = Server()
    server.receive(0, 1)
    [invoke] = server.of(Invoke)
    assert invoke.batch.sequences == [0, 1] and server.node.in_flight == 2
    server.finish()
    assert server.sent_to(CLIENT) == [Item(0, b"<0>"), Item(1, b"<1>")]
    [send] = server.of(Send)
    assert send.batch.header.is_result and send.batch.header.job == JOB and server.node.in_flight == 0


def test_results_are_sent_as_they_finish() -> None:
    """They do not wait for the rest of their invocation."""
    server = Server()
    server.receive(0, 1, 2)
    server.finish(1)
    assert server.sent_to(CLIENT) == [Item(1, b"<1>")] and server.node.in_flight == 2
    server.post(*[Finished(server.of(Invoke)[0].invoke_id, [0, 2], [b"a", b"b"], None)])
    assert server.node.in_flight == 0


def test_message_runs_once_however_often_it_arrives() -> None:
    """A duplicate is ignored while it runs, and answered from the cache afterwards."""
    server = Server()
    server.receive(0)
    server.receive(0, attempts=[2])
    assert server.invoked() == [0] and server.sent() == []
    server.finish()
    server.forget()
    server.receive(0, attempts=[3])
    assert server.invoked() == [] and server.sent_to(CLIENT) == [Item(0, b"<0>")]
    assert server.node.counters.duplicates == 2


def test_who_has_is_answered_with_running_messages_only() -> None:
    """A finished message is left out, since its answer may be lost. So are other jobs' messages."""
    server = Server()
    server.receive(0, 1, 2)
    server.finish(1)
    server.post(ControlReceived(CLIENT, WhoHas(7, 1, (0, 1, 2, 3))), ControlReceived(CLIENT, WhoHas(7, 2, (0,))))
    assert [control for control in server.controls_sent_to(CLIENT) if isinstance(control, Has)] == [Has(7, 1, (0, 2))]
    server.greet(OTHER_CLIENT)
    server.post(ControlReceived(OTHER_CLIENT, WhoHas(7, 1, (0, 1, 2, 3))))
    assert not any(isinstance(control, Has) for control in server.controls_sent_to(OTHER_CLIENT))


def test_results_waiting_for_the_next_server_count_as_held() -> None:
    """Resending their messages would not help."""
    server = Server()
    server.receive(0, header=CHAINED)
    server.finish()
    server.post(ControlReceived(CLIENT, WhoHas(7, 1, (0,))))
    assert server.controls_sent_to(CLIENT)[-1] == Has(7, 1, (0,))
    server.up("two")
    server.post(ControlReceived(CLIENT, WhoHas(7, 1, (0,))))
    assert len([control for control in server.controls_sent_to(CLIENT) if isinstance(control, Has)]) == 1


def test_duplicate_within_one_batch_runs_once() -> None:
    server = Server()
    server.receive(4, 4, 5)
    assert server.invoked() == [4, 5] and server.node.in_flight == 2


def test_new_messages_run_alongside_duplicates_in_one_batch() -> None:
    server = Server()
    server.receive(0)
    server.finish()
    server.forget()
    server.receive(0, 1)
    assert server.invoked() == [1] and server.sent_to(CLIENT) == [Item(0, b"<0>")]
    assert server.node.counters.duplicates == 1


def test_nothing_below_the_watermark_is_run_or_stored() -> None:
    """A late duplicate is dropped."""
    server = Server()
    server.receive(0, 1, 2)
    server.finish()
    server.forget()
    server.receive(3, watermark=3)
    assert server.node.describe_leftovers() == ["remembers 1 messages of job 1"]
    server.receive(1)
    assert server.invoked() == [3] and server.sent() == []


def test_jobs_are_deduplicated_separately() -> None:
    """The same sequence number in another job or client incarnation is a different message."""
    server = Server()
    for job in (JOB, JOB._replace(number=2), JOB._replace(incarnation=8)):
        server.receive(0, header=Header(job, FIRST, 0))
    assert server.invoked() == [0, 0, 0]


def test_route_may_visit_a_server_twice() -> None:
    """Each stage has its own dedup table."""
    server = Server()
    route = parse_route(["one.f", "one.g"])
    server.receive(0, header=Header(JOB, route, 0))
    server.receive(0, header=Header(JOB, route, 1))
    assert server.invoked() == [0, 0]


# -- messages that do not run -----------------------------------------------------------------------------------------


def test_message_folded_into_an_earlier_one_has_no_answer_of_its_own() -> None:
    server = Server()
    server.receive(0, 1)
    server.post(Finished(0, [0, 1], [b"table", b""], [Status.FOLDED, Status.ABSORBED]))
    assert server.sent_to(CLIENT) == [Item(0, b"table", Status.FOLDED)]
    server.forget()
    server.receive(1)
    assert server.of(Send) == []


def test_reducer_folds_a_resent_message_again() -> None:
    """The client dropped the first table because it overlapped another."""
    server = Server()
    Harness.__init__(server, ServerNode(peer=server.peer, server="one", functions=("f",), pack=encode_parts), now=BEGIN)
    server.greet(CLIENT)
    for invoke_id in range(2):
        server.forget()
        server.receive(0)
        server.post(Finished(invoke_id, [0], [b"table"], [Status.FOLDED]))
        assert server.invoked() == [0]


def test_failures_are_forwarded_without_running() -> None:
    """The other messages of the batch run."""
    server = Server()
    two = server.up("two")
    server.forget()
    failure = Failure("HANDLER_RAISED", "ValueError", "no")
    server.receive(0, 1, header=CHAINED, payloads=[failure, b"x"], statuses=[Status.FAILED, Status.OK])
    assert server.invoked() == [1]
    assert server.sent_to(two) == [Item(0, failure, Status.FAILED)]
    assert server.node.counters.failed == 0, "the message failed at an earlier stage"


def test_unknown_function_fails_with_a_list_of_the_available_ones() -> None:
    """Only the listed names are looked up."""
    server = Server()
    server.receive(0, header=Header(JOB, parse_route("one.__init__"), 0))
    [item] = server.sent_to(CLIENT)
    assert server.invoked() == [] and item.status == Status.FAILED
    assert isinstance(item.payload, Failure) and item.payload.reason == "NO_FUNCTION"
    assert "'__init__'" in item.payload.text and "f, g" in item.payload.text


def test_expired_message_is_not_run() -> None:
    """It is returned as expired."""
    server = Server()
    server.receive(0, 1, remaining=0)
    assert server.invoked() == []
    assert server.sent_to(CLIENT) == [Item(0, b"", Status.EXPIRED), Item(1, b"", Status.EXPIRED)]
    assert server.node.counters.expired == 2


def test_deadline_is_forwarded_as_remaining_time() -> None:
    """Of ten seconds, three are spent here, so the next stage gets seven."""
    server = Server()
    two = server.up("two")
    server.receive(0, header=CHAINED, remaining=10 * S)
    [invoke] = server.of(Invoke)
    assert invoke.expires == BEGIN + 10 * S
    server.alive_at(3, two)
    server.finish()
    assert server.of(Send)[-1].batch.remaining == 7 * S


def test_results_and_messages_for_another_server_are_dropped_and_counted() -> None:
    """They count as stale, and the sender gets back their room in its send window."""
    server, second = Server(), Header(JOB, BOTH, 1)
    server.receive(0, 1, header=second)
    server.receive(2, header=Header(JOB, FIRST, 1))
    assert server.effects[1:] == [SendControl(CLIENT, Done(second.flow, 2))] and server.node.counters.stale == 3


def test_malformed_frames_are_counted() -> None:
    """They have no other effect."""
    server = Server()
    assert server.post(Malformed(CLIENT)) == [] and server.node.counters.bad_frames == 1


def test_result_that_the_client_no_longer_wants_is_dropped() -> None:
    """The watermark passed the message while it ran."""
    server = Server()
    server.receive(0, 5)
    server.receive(6, watermark=5)
    server.finish(0, 5)
    assert server.sent_to(CLIENT) == [Item(5, b"<5>")] and server.node.counters.stale == 1


# -- the in-flight limit ----------------------------------------------------------------------------------------------


def test_server_over_its_limit_answers_busy() -> None:
    """A rejected message is treated as new when it arrives again."""
    server = Server(max_in_flight=3)
    server.receive(0, 1)
    server.receive(2, 3, 4)
    assert server.invoked() == [0, 1, 2] and server.node.in_flight == 3
    assert server.sent_to(CLIENT) == [Item(3, b"", Status.BUSY), Item(4, b"", Status.BUSY)]
    server.finish(0, 1)
    server.receive(3, 4)
    assert server.invoked() == [0, 1, 2, 3, 4] and server.node.counters.rejected == 2


def test_last_quarter_is_reserved_for_clients_below_their_share() -> None:
    """An early client cannot lock others out, but a lone client may use everything."""
    server = Server(max_in_flight=100)
    other_header = Header(JobId(OTHER_CLIENT, 1, 1), FIRST, 0)
    server.greet(OTHER_CLIENT)
    server.receive(*range(110))
    assert server.node.in_flight == 100
    server.finish(*range(30))
    server.receive(0, header=other_header, peer=OTHER_CLIENT)
    server.receive(*range(110, 120))
    assert server.node.in_flight == 75
    server.receive(*range(1, 40), header=other_header, peer=OTHER_CLIENT)
    assert server.node.in_flight == 100


def test_client_without_messages_has_no_share() -> None:
    server = Server(max_in_flight=100)
    server.greet(OTHER_CLIENT)
    server.receive(0, header=Header(JobId(OTHER_CLIENT, 1, 1), FIRST, 0), peer=OTHER_CLIENT)
    server.finish()
    server.receive(*range(100))
    assert server.node.in_flight == 100


def test_batch_larger_than_the_limit_is_accepted_in_steps() -> None:
    """A small limit slows clients down, but does not block them."""
    server = Server(max_in_flight=2)
    for _ in range(3):
        server.forget()
        server.receive(0, 1, 2, 3, 4)
        server.finish(*server.invoked())
    done = {item.sequence for step in server.steps for effect in step.effects if isinstance(effect, Send)
            for item in [*map(Item, effect.batch.sequences)] if effect.batch.statuses is None}  # fmt: skip
    assert done == {0, 1, 2, 3, 4}


def test_messages_for_a_function_that_cannot_run_are_rejected() -> None:
    """Its child process does not start. Other functions keep working."""
    server = Server()
    server.post(FunctionsUnavailable(frozenset({"f"}), "ended with 1"))
    server.receive(0)
    server.receive(1, header=Header(JOB, parse_route("one.g"), 0))
    assert server.sent_to(CLIENT) == [Item(0, b"", Status.BUSY)] and server.invoked() == [1]


def test_built_in_functions_are_always_accepted() -> None:
    """Status queries must work while the instance is full or draining."""
    server = Server(max_in_flight=1)
    server.receive(0, 1)
    server.post(DrainRequested())
    server.receive(0, header=Header(JOB._replace(number=7), parse_route("one._stats"), 0))
    assert server.invoked() == [0, 0]
    assert [item.status for item in server.sent_to(CLIENT)] == [Status.BUSY]


@pytest.mark.parametrize("can_return", [False, True])
def test_later_stage_sends_busy_to_the_client(can_return: bool) -> None:
    """It does so only if the earlier stage cannot take the message back, as with an at-most-once job that has parts."""
    server, sender = Server(server="two", max_in_flight=1), peer_of("one")
    server.greet(sender, server="one")
    second = Header(JOB, BOTH, 1, at_most_once=not can_return, parts=not can_return)
    server.receive(0, header=second, peer=sender)
    server.receive(1, header=second, peer=sender)
    assert server.sent_to(CLIENT) == ([] if can_return else [Item(1, b"two.g", Status.BUSY)])
    assert server.sent_to(sender) == ([Item(1, b"1", Status.BUSY)] if can_return else [])


# -- draining ---------------------------------------------------------------------------------------------------------


def test_draining_server_rejects_new_messages_and_finishes_accepted_ones() -> None:
    """`Drained` is emitted once, after the last result."""
    server = Server()
    server.receive(0)
    server.post(DrainRequested())
    server.receive(1)
    assert server.sent_to(CLIENT) == [Item(1, b"", Status.AWAY)] and server.of(Drained) == []
    server.finish(0)
    assert isinstance(server.effects[-1], Drained)
    server.receive(2)
    assert len(server.of(Drained)) == 1


def test_draining_server_still_answers_duplicates() -> None:
    """Rejecting one would make it run again elsewhere."""
    server = Server()
    server.receive(0)
    server.finish()
    server.post(DrainRequested())
    server.forget()
    server.receive(0)
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")]


def test_idle_server_is_drained_at_once() -> None:
    server = Server()
    notice = SendControl(CLIENT, Pong(0, draining=True, drain_notice=1))
    assert server.post(DrainRequested()) == [notice, Drained()]


def test_drain_waits_for_queued_results() -> None:
    """A result that is waiting for the next stage has not been handed over yet."""
    server = Server()
    server.receive(0, header=CHAINED)
    server.post(DrainRequested())
    server.finish()
    assert server.of(Drained) == [] and server.of(WatchServer) == [WatchServer("two")]
    two = server.up("two")
    assert server.sent_to(two) == [Item(0, b"<0>")] and server.of(Drained) == [Drained()]

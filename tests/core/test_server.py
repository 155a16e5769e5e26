"""The node of a server instance, one behaviour at a time: what it runs, what it refuses, and how it leaves."""

from __future__ import annotations

from palm.core.effect import Drained, Follow, Invoke, Send
from palm.core.event import ControlReceived, DrainAsked, Finished, Malformed, Unable
from palm.core.message import (
    Failure,
    Has,
    Header,
    JobId,
    Status,
    WhoHas,
)
from palm.core.route import parse_route
from palm.core.server.node import ServerNode
from palm.testing.harness import NS, Harness, Item
from palm.wire.fold import encode_parts
from tests.core.cast import BEGIN, BOTH, CLIENT, FIRST, JOB, OTHER_CLIENT, Server, peer_of

S = NS
CHAINED = Header(JOB, BOTH, 0)


# -- running ----------------------------------------------------------------------------------------------------------


def test_a_batch_is_run_and_its_results_go_to_the_client() -> None:
    """Invoke with the batch; what came of it goes back as a result, under the header of the end of the route."""
    server = Server()
    server.receive(0, 1)
    [invoke] = server.of(Invoke)
    assert invoke.batch.sequences == [0, 1] and server.node.in_flight == 2
    server.finish()
    assert server.sent_to(CLIENT) == [Item(0, b"<0>"), Item(1, b"<1>")]
    [send] = server.of(Send)
    assert send.batch.header.is_result and send.batch.header.job == JOB and server.node.in_flight == 0


def test_results_go_out_as_they_come() -> None:
    """A part of an invocation that has ended does not wait for the rest."""
    server = Server()
    server.receive(0, 1, 2)
    server.finish(1)
    assert server.sent_to(CLIENT) == [Item(1, b"<1>")] and server.node.in_flight == 2
    server.post(*[Finished(server.of(Invoke)[0].ticket, [0, 2], [b"a", b"b"], None)])
    assert server.node.in_flight == 0


def test_a_message_is_run_once_however_often_it_comes() -> None:
    """While it runs a copy is passed over; once it has ended a copy is answered from memory, and not run."""
    server = Server()
    server.receive(0)
    server.receive(0, attempts=[2])
    assert server.invoked() == [0] and server.sent() == []
    server.finish()
    server.forget()
    server.receive(0, attempts=[3])
    assert server.invoked() == [] and server.sent_to(CLIENT) == [Item(0, b"<0>")]
    assert server.node.counters.duplicates == 2


def test_who_is_asked_names_what_runs_here_and_nothing_else() -> None:
    """Not what has ended, as its answer may be lost; nor another job's, or another client's."""
    server = Server()
    server.receive(0, 1, 2)
    server.finish(1)
    server.post(ControlReceived(CLIENT, WhoHas(7, 1, (0, 1, 2, 3))), ControlReceived(CLIENT, WhoHas(7, 2, (0,))))
    assert [said for said in server.told(CLIENT) if isinstance(said, Has)] == [Has(7, 1, (0, 2))]
    server.greet(OTHER_CLIENT)
    server.post(ControlReceived(OTHER_CLIENT, WhoHas(7, 1, (0, 1, 2, 3))))
    assert not any(isinstance(said, Has) for said in server.told(OTHER_CLIENT))


def test_results_that_wait_for_the_next_server_are_here() -> None:
    """Nobody knows an instance of it: to send their messages again would change nothing."""
    server = Server()
    server.receive(0, header=CHAINED)
    server.finish()
    server.post(ControlReceived(CLIENT, WhoHas(7, 1, (0,))))
    assert server.told(CLIENT)[-1] == Has(7, 1, (0,))
    server.up("two")
    server.post(ControlReceived(CLIENT, WhoHas(7, 1, (0,))))
    assert len([said for said in server.told(CLIENT) if isinstance(said, Has)]) == 1


def test_a_copy_within_one_batch_is_run_once() -> None:
    """A batch that holds a sequence twice runs it once."""
    server = Server()
    server.receive(4, 4, 5)
    assert server.invoked() == [4, 5] and server.node.in_flight == 2


def test_fresh_messages_of_a_batch_run_beside_known_ones() -> None:
    """Known and new in one batch: each gets what it needs."""
    server = Server()
    server.receive(0)
    server.finish()
    server.forget()
    server.receive(0, 1)
    assert server.invoked() == [1] and server.sent_to(CLIENT) == [Item(0, b"<0>")]
    assert server.node.counters.duplicates == 1


def test_below_the_watermark_nothing_is_run_or_remembered() -> None:
    """What has ended for the client is gone here, and a late copy of it is dropped."""
    server = Server()
    server.receive(0, 1, 2)
    server.finish()
    server.forget()
    server.receive(3, watermark=3)
    assert server.node.held() == ["remembers 1 messages of job 1"]
    server.receive(1)
    assert server.invoked() == [3] and server.sent() == []


def test_one_job_does_not_see_another() -> None:
    """The same sequence of another number, or another life of the client, is another message."""
    server = Server()
    for job in (JOB, JOB._replace(number=2), JOB._replace(incarnation=8)):
        server.receive(0, header=Header(job, FIRST, 0))
    assert server.invoked() == [0, 0, 0]


def test_a_route_may_visit_a_server_twice() -> None:
    """Each stage has a memory of its own."""
    server = Server()
    route = parse_route(["one.f", "one.g"])
    server.receive(0, header=Header(JOB, route, 0))
    server.receive(0, header=Header(JOB, route, 1))
    assert server.invoked() == [0, 0]


# -- what is not run --------------------------------------------------------------------------------------------------


def test_what_was_folded_into_an_earlier_message_has_no_answer_of_its_own() -> None:
    """It is in the table of that one."""
    server = Server()
    server.receive(0, 1)
    server.post(Finished(0, [0, 1], [b"table", b""], [Status.FOLDED, Status.WITHIN]))
    assert server.sent_to(CLIENT) == [Item(0, b"table", Status.FOLDED)]
    server.forget()
    server.receive(1)
    assert server.of(Send) == []


def test_what_a_reducer_has_folded_is_folded_anew_for_who_asks_again() -> None:
    """With others this time: a client drops a table with a message that it has in another."""
    server = Server()
    Harness.__init__(server, ServerNode(peer=server.peer, server="one", functions=("f",), pack=encode_parts), now=BEGIN)
    server.greet(CLIENT)
    for ticket in range(2):
        server.forget()
        server.receive(0)
        server.post(Finished(ticket, [0], [b"table"], [Status.FOLDED]))
        assert server.invoked() == [0]


def test_failures_are_passed_along_without_running() -> None:
    """An item that has ended goes on to the next stage as it is; its neighbours are run."""
    server = Server()
    two = server.up("two")
    server.forget()
    failure = Failure("HANDLER_RAISED", "ValueError", "no")
    server.receive(0, 1, header=CHAINED, payloads=[failure, b"x"], statuses=[Status.FAILED, Status.OK])
    assert server.invoked() == [1]
    assert server.sent_to(two) == [Item(0, failure, Status.FAILED)]
    assert server.node.counters.failed == 0, "it failed elsewhere"


def test_an_unknown_function_is_a_definite_failure_that_lists_what_exists() -> None:
    """Nothing is looked up but the listed names."""
    server = Server()
    server.receive(0, header=Header(JOB, parse_route("one.__init__"), 0))
    [item] = server.sent_to(CLIENT)
    assert server.invoked() == [] and item.status == Status.FAILED
    assert isinstance(item.payload, Failure) and item.payload.reason == "NO_FUNCTION"
    assert "'__init__'" in item.payload.text and "f, g" in item.payload.text


def test_an_expired_message_is_not_run() -> None:
    """No time left on arrival: it comes back as expired."""
    server = Server()
    server.receive(0, 1, remaining=0)
    assert server.invoked() == []
    assert server.sent_to(CLIENT) == [Item(0, b"", Status.EXPIRED), Item(1, b"", Status.EXPIRED)]
    assert server.node.counters.expired == 2


def test_the_deadline_travels_as_what_is_left_of_it() -> None:
    """Ten seconds on arrival, three spent here: the next stage hears of seven."""
    server = Server()
    two = server.up("two")
    server.receive(0, header=CHAINED, remaining=10 * S)
    [invoke] = server.of(Invoke)
    assert invoke.expires == BEGIN + 10 * S
    server.alive_at(3, two)
    server.finish()
    assert server.of(Send)[-1].batch.remaining == 7 * S


def test_messages_for_another_server_or_results_are_dropped_and_counted() -> None:
    """What this server cannot mean to run is stale."""
    server = Server()
    server.receive(0, 1, header=Header(JOB, BOTH, 1))
    server.receive(2, header=Header(JOB, FIRST, 1))
    assert server.effects[1:] == [] and server.node.counters.stale == 3


def test_malformed_bytes_are_counted() -> None:
    """And cause nothing else."""
    server = Server()
    assert server.post(Malformed(CLIENT)) == [] and server.node.counters.bad_frames == 1


def test_a_result_that_the_client_no_longer_wants_goes_nowhere() -> None:
    """The watermark passed it while it ran."""
    server = Server()
    server.receive(0, 5)
    server.receive(6, watermark=5)
    server.finish(0, 5)
    assert server.sent_to(CLIENT) == [Item(5, b"<5>")] and server.node.counters.stale == 1


# -- the bound --------------------------------------------------------------------------------------------------------


def test_over_its_bound_a_server_answers_busy() -> None:
    """What does not fit is not taken; it is new when it comes again."""
    server = Server(max_in_flight=3)
    server.receive(0, 1)
    server.receive(2, 3, 4)
    assert server.invoked() == [0, 1, 2] and server.node.in_flight == 3
    assert server.sent_to(CLIENT) == [Item(3, b"", Status.BUSY), Item(4, b"", Status.BUSY)]
    server.finish(0, 1)
    server.receive(3, 4)
    assert server.invoked() == [0, 1, 2, 3, 4] and server.node.counters.turned_away == 2


def test_the_last_quarter_is_for_clients_that_have_less_than_their_share() -> None:
    """Who came first keeps nobody out, and alone has all of it."""
    server = Server(max_in_flight=100)
    theirs = Header(JobId(OTHER_CLIENT, 1, 1), FIRST, 0)
    server.greet(OTHER_CLIENT)
    server.receive(*range(110))
    assert server.node.in_flight == 100
    server.finish(*range(30))
    server.receive(0, header=theirs, peer=OTHER_CLIENT)
    server.receive(*range(110, 120))
    assert server.node.in_flight == 75
    server.receive(*range(1, 40), header=theirs, peer=OTHER_CLIENT)
    assert server.node.in_flight == 100


def test_who_has_nothing_here_any_more_has_no_share() -> None:
    """The next one has all."""
    server = Server(max_in_flight=100)
    server.greet(OTHER_CLIENT)
    server.receive(0, header=Header(JobId(OTHER_CLIENT, 1, 1), FIRST, 0), peer=OTHER_CLIENT)
    server.finish()
    server.receive(*range(100))
    assert server.node.in_flight == 100


def test_a_batch_over_the_whole_bound_is_taken_piece_by_piece() -> None:
    """A bound smaller than what clients send at once slows them, and stops nobody."""
    server = Server(max_in_flight=2)
    for _ in range(3):
        server.forget()
        server.receive(0, 1, 2, 3, 4)
        server.finish(*server.invoked())
    done = {item.sequence for step in server.steps for effect in step.effects if isinstance(effect, Send)
            for item in [*map(Item, effect.batch.sequences)] if effect.batch.statuses is None}  # fmt: skip
    assert done == {0, 1, 2, 3, 4}


def test_what_cannot_run_here_is_turned_away() -> None:
    """No process starts for the function; the others go on."""
    server = Server()
    server.post(Unable(frozenset({"f"}), "ended with 1"))
    server.receive(0)
    server.receive(1, header=Header(JOB, parse_route("one.g"), 0))
    assert server.sent_to(CLIENT) == [Item(0, b"", Status.BUSY)] and server.invoked() == [1]


def test_what_is_built_in_is_taken_whatever_is_there() -> None:
    """Over the bound, and while it drains: who asks how it stands has to be told."""
    server = Server(max_in_flight=1)
    server.receive(0, 1)
    server.post(DrainAsked())
    server.receive(0, header=Header(JOB._replace(number=7), parse_route("one._stats"), 0))
    assert server.invoked() == [0, 0]
    assert [item.status for item in server.sent_to(CLIENT)] == [Status.BUSY]


def test_busy_is_said_to_the_client_by_a_later_stage_too() -> None:
    """The client owns the message and knows when to send it again: not the stage before."""
    server = Server(server="two", max_in_flight=1)
    server.greet(peer_of("one"))
    second = Header(JOB, BOTH, 1)
    server.receive(0, header=second, peer=peer_of("one"))
    server.receive(1, header=second, peer=peer_of("one"))
    assert server.sent_to(CLIENT) == [Item(1, b"two.g", Status.BUSY)] and server.sent_to(peer_of("one")) == []


# -- draining ---------------------------------------------------------------------------------------------------------


def test_a_draining_server_turns_away_and_finishes_what_it_took() -> None:
    """AWAY for what comes, results for what is there, Drained once after the last."""
    server = Server()
    server.receive(0)
    server.post(DrainAsked())
    server.receive(1)
    assert server.sent_to(CLIENT) == [Item(1, b"", Status.AWAY)] and server.of(Drained) == []
    server.finish(0)
    assert isinstance(server.effects[-1], Drained)
    server.receive(2)
    assert len(server.of(Drained)) == 1


def test_a_draining_server_still_answers_from_memory() -> None:
    """A copy of what it has run is answered, not sent away to be run elsewhere."""
    server = Server()
    server.receive(0)
    server.finish()
    server.post(DrainAsked())
    server.forget()
    server.receive(0)
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")]


def test_an_idle_server_is_drained_at_once() -> None:
    """Nothing was taken: nothing to wait for."""
    server = Server()
    assert server.post(DrainAsked()) == [Drained()]


def test_drained_is_not_said_before_parked_answers_have_gone() -> None:
    """An answer that waits for the next stage is not handed over yet."""
    server = Server()
    server.receive(0, header=CHAINED)
    server.post(DrainAsked())
    server.finish()
    assert server.of(Drained) == [] and server.of(Follow) == [Follow("two")]
    two = server.up("two")
    assert server.sent_to(two) == [Item(0, b"<0>")] and server.of(Drained) == [Drained()]

"""A message with thousands of results is forwarded in chunks, leaving time for others."""

from __future__ import annotations

import pytest

from palm.core.delivery.parts import Part, divide
from palm.core.effect import Effect, Invoke, Send
from palm.core.event import BatchReceived, ControlReceived, Event, Finished, Tick
from palm.core.message import Done, Header, Pong, Split, Status, TaskKind
from palm.core.parallel.dispatch import Dispatch
from palm.core.route import parse_route
from palm.core.server.spread import CHUNK_RESULTS, targets_of
from palm.testing.harness import NS
from tests.core.nodes import BOTH, CLIENT, FIRST, JOB, Server, batch_of, latest_ping
from tests.core.test_dispatch import A


def _empty_results(count: int) -> Split:
    return Split(9, (1,) * count, (b"",) * count)


def test_other_messages_are_answered_between_chunks() -> None:
    """No step sends more than one chunk, and each result is sent once, in order."""
    server = Server()
    server.receive(0, 1)
    [invoke] = server.of(Invoke)
    count = 4 * CHUNK_RESULTS + 1
    split = Split(9, (1,) * count, tuple(b"%d" % place for place in range(count)))
    step = server.node.handle(Finished(invoke.invoke_id, [0], [split], [Status.MANY]), 0)
    steps = [step, server.node.handle(Finished(invoke.invoke_id, [1], [b"quick"], None), 0)]
    assert [send.batch.payloads for send in steps[1] if isinstance(send, Send)] == [[b"quick"]]
    while (deadline := server.node.deadline) is not None and deadline <= 0:
        steps.append(server.node.handle(Tick(), 0))
    sent = [[item for send in step if isinstance(send, Send) for item in send.batch.sequences] for step in steps]
    assert max(map(len, sent)) == CHUNK_RESULTS
    assert [item for items in [sent[0], *sent[2:]] for item in items] == divide(0, 0, 9, count)


def test_duplicate_is_ignored_while_results_are_being_sent() -> None:
    """Once all have been sent, a duplicate is answered, since they may have been lost."""
    server = Server()
    server.receive(0)
    [invoke] = server.of(Invoke)
    split = _empty_results(2 * CHUNK_RESULTS)

    def sent(*events: Event) -> int:
        effects = [effect for event in events for effect in server.node.handle(event, 0)]
        while (deadline := server.node.deadline) is not None and deadline <= 0:
            effects += server.node.handle(Tick(), 0)
        return sum(len(effect.batch) for effect in effects if isinstance(effect, Send))

    copy = BatchReceived(CLIENT, batch_of(0))
    assert sent(Finished(invoke.invoke_id, [0], [split], [Status.MANY]), copy) == 2 * CHUNK_RESULTS
    assert sent(copy) == 2 * CHUNK_RESULTS


def test_results_wait_for_room_at_the_next_stage() -> None:
    """The rest follow, with their remaining time, when the instance reports less load."""
    server = Server(max_in_flight=8 * CHUNK_RESULTS // 3)  # one client may use three quarters of this
    server.expect("two")
    two = server.up("two")
    server.up("two", 1, functions=("f",))  # it has room, but lacks the function
    server.warm_up(two)
    server.receive(0, header=Header(JOB, BOTH, 0), remaining=NS)
    [invoke] = server.of(Invoke)
    split = _empty_results(4 * CHUNK_RESULTS)
    server.post(Finished(invoke.invoke_id, [0], [split], [Status.MANY]))
    server.advance(0.05)
    assert len(server.sent_to(two)) == 2 * CHUNK_RESULTS
    flow = server.of(Send)[0].batch.header.flow
    server.post(ControlReceived(two, Done(flow, 2 * CHUNK_RESULTS, succeeded=2 * CHUNK_RESULTS)))
    server.advance(1)
    assert len(server.sent_to(two)) == 4 * CHUNK_RESULTS
    left = [send.batch.remaining for send in server.of(Send)]
    assert left == [NS, NS, NS * 95 // 100, NS * 95 // 100]


def test_results_for_the_caller_do_not_wait_for_another_jobs_next_stage() -> None:
    server = Server()
    server.receive(0, header=Header(JOB._replace(number=2), BOTH, 0))
    server.finish()
    server.receive(0)
    split = _empty_results(CHUNK_RESULTS)
    server.post(Finished(1, [0], [split], [Status.MANY]))
    assert len(server.sent_to(CLIENT)) == CHUNK_RESULTS


def test_blocked_chunk_may_include_results_for_the_caller() -> None:
    """If branches end at the caller, a message without a result goes there directly."""
    server = Server(max_in_flight=CHUNK_RESULTS)
    server.expect("two")
    two = server.up("two")
    server.warm_up(two)
    server.post(ControlReceived(two, Pong(1, in_flight=CHUNK_RESULTS)))
    server.receive(0, 1, header=Header(JOB, parse_route(["one.f", [["two.g"], ["two.f"]]]), 0))
    [invoke] = server.of(Invoke)
    split = _empty_results(CHUNK_RESULTS - 1)
    server.post(Finished(invoke.invoke_id, [0, 1], [b"", split], [Status.EMPTY, Status.MANY]))
    server.advance(0.1)
    assert server.sent() == []
    server.post(ControlReceived(two, Pong(latest_ping(server, two))))
    server.advance(0.1)
    assert len(server.sent_to(two)) == CHUNK_RESULTS - 1 and [item.sequence for item in server.sent_to(CLIENT)] == [0]


def test_messages_are_sent_one_at_a_time_per_job_and_jobs_take_turns() -> None:
    """A client needs all results of a message before it can use any."""
    server = Server()
    other = JOB._replace(number=JOB.number + 1)
    split = _empty_results(3 * CHUNK_RESULTS)
    server.receive(0, 1)
    server.receive(2, header=Header(other, FIRST, 0))
    sends: list[Effect] = []
    for invoke in server.of(Invoke):
        for sequence in invoke.batch.sequences:
            sends += server.node.handle(Finished(invoke.invoke_id, [sequence], [split], [Status.MANY]), 0)
    while (deadline := server.node.deadline) is not None and deadline <= 0:
        sends += server.node.handle(Tick(), 0)
    # The first chunk of each message is sent at once.
    sent = [int(send.batch.sequences[0]) for send in sends if isinstance(send, Send)]
    assert sent == [0, 1, 2, 0, 2, 0, 2, 1, 1]


def test_ended_job_sends_no_more_chunks() -> None:
    """It does not delay a drain either."""
    server = Server()
    server.receive(0)
    [invoke] = server.of(Invoke)
    split = _empty_results(2 * CHUNK_RESULTS)
    server.node.handle(Finished(invoke.invoke_id, [0], [split], [Status.MANY]), 0)
    server.node._forget_job(JOB)
    assert not any(isinstance(effect, Send) for effect in server.node.handle(Tick(), 0))
    assert server.node.deadline != 0


def test_assigning_parts_takes_linear_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lookups are counted through the parts' hashes."""
    looks = 0
    plain = Part.__hash__

    def counted(part: Part) -> int:
        nonlocal looks
        looks += 1
        return plain(part)

    monkeypatch.setattr(Part, "__hash__", counted)

    def handed_out(count: int) -> int:
        nonlocal looks
        dispatch, header = Dispatch(), Header(JOB, FIRST, 0, parts=True, task=TaskKind.PART)
        batch = batch_of(*divide(0, 0, 9, count))
        batch.header = header
        looks, given = 0, 0
        dispatch.table.add(1, batch, None)
        dispatch.set_credit(A, 8)
        while dispatch.has_waiting:
            for _, unit in dispatch.assign(0)[0]:
                given += len(unit.messages.sequences)
                dispatch.on_answered(A, header, unit.messages.sequences)
        assert given == count
        return looks

    assert handed_out(4_000) < 2.2 * handed_out(2_000)


def test_result_goes_to_every_branch_or_to_the_next_stage_by_default() -> None:
    route = parse_route(["one.f", [["two.f", "two.g"], ["three.f"]], "four.f"])
    assert [targets_of(Header(JOB, route, stage)) for stage in range(5)] == [[1, 3], [2], [4], [4], [5]]


def test_small_groups_of_waiting_results_are_sent_a_chunk_at_a_time() -> None:
    server = Server(max_in_flight=4 * CHUNK_RESULTS)
    server.expect("two")
    two = server.up("two")
    server.warm_up(two)
    server.post(ControlReceived(two, Pong(1, in_flight=4 * CHUNK_RESULTS)))
    server.receive(*range(4), header=Header(JOB, BOTH, 0))
    [invoke] = server.of(Invoke)
    count = CHUNK_RESULTS // 3
    for sequence in range(4):
        server.post(Finished(invoke.invoke_id, [sequence], [_empty_results(count)], [Status.MANY]))
    server.advance(0.1)
    server.node.handle(ControlReceived(two, Pong(latest_ping(server, two))), server.now)
    steps = [server.node.handle(Tick(), server.now + NS // 10) for _ in range(2)]
    assert [sum(len(send.batch) for send in step if isinstance(send, Send)) for step in steps] == [3 * count, count]

"""The stages after a reduction, as the client sees them. Results continue as new messages, and their outcomes decide
the outcomes of the messages that were folded.
"""

from __future__ import annotations

import pytest

from palm.core.client.node import ClientNode
from palm.core.effect import Absorbed, Deliver, Demand, Ended, Send, Settled
from palm.core.event import (
    BatchReceived,
    Cancelled,
    Consumed,
    ControlReceived,
    InstancesListed,
    InstanceUp,
    JobSpec,
    Opened,
    SourceEnded,
)
from palm.core.message import Batch, Failure, Payload, Status, Welcome
from palm.core.reduction.folding import Span
from palm.core.reduction.tables import FoldEntry, Table
from palm.core.route import parse_route
from palm.core.scheduling.send_window import REJECTION_BACKOFF
from palm.testing.harness import NS, Harness, Item
from palm.wire.fold import TABLE_CODEC, encode_table
from tests.core.nodes import BEGIN, CLIENT, Client, instance_of, peer_of


class Reducing(Client):
    """A job of four messages through `one`, which reduces them in pairs, and then through `two`."""

    def __init__(self, *, twice: bool = False, window: int = 64) -> None:
        """With `twice`, `two` also reduces."""
        Harness.__init__(self, ClientNode(peer=CLIENT, incarnation=7, table_codec=TABLE_CODEC), now=BEGIN)
        self.reducer(0)
        self.up("two")
        if twice:
            self.post(InstanceUp(instance_of("two", kind="ReduceServer", every=2)))
        self.open(["one.f", "two.g"], window=window)
        self.offer(b"a", b"b", b"c", b"d")

    def reducer(self, index: int) -> None:
        self.post(InstanceUp(instance_of("one", index, kind="ReduceServer", every=2)))
        self.post(ControlReceived(peer_of("one", index), Welcome(1)), InstancesListed("one"))

    def fold(self, first: int, *values: bytes, count: int = 2) -> None:
        """Deliver a table with these values that covers `count` messages."""
        table = encode_table(Table.of([FoldEntry(b"%d" % place, value, first) for place, value in enumerate(values)]))
        self.outcome(1, Span(first, count), table, Status.FOLDED)

    def outcome(self, number: int, item: int, payload: Payload, status: int) -> None:
        header = self.node.jobs[number].header
        self.post(
            BatchReceived(CLIENT, Batch(header.at_stage(len(header.route)), 0, [item], [payload], statuses=[status]))
        )


def test_group_ends_with_the_outcomes_of_its_results() -> None:
    """For each result lost at the next stage, one message counts as lost. The caller gets the failure without a
    payload.
    """
    client = Reducing()
    client.fold(0, b"x", b"y")
    assert client.of(Absorbed) == [Absorbed(1, 0, 2)]
    assert [(item.sequence, item.payload) for item in client.sent_to(peer_of("two"))] == [(0, b"x"), (1, b"y")]
    [behind] = {send.batch.header.job.number for send in client.of(Send) if send.peer == peer_of("two")}
    assert "2 in 0 partial results or in later stages" in client.node.describe(1, client.now)

    failure = Failure("WORKER_LOST", "WorkerLost", "three died")
    client.outcome(behind, 0, b"X", Status.OK)
    assert client.of(Settled) == []
    client.outcome(behind, 1, failure, Status.DEAD_LETTERED)
    good, bad = client.of(Deliver)
    assert good.payloads == [b"X"] and good.emitted and good.keys is None
    assert bad.payloads == [failure] and bad.statuses == [Status.DEAD_LETTERED] and bad.keys == {1: b"1"}
    assert client.of(Settled) == [Settled(1, 1, Status.DEAD_LETTERED), Settled(1, 1, Status.OK)]

    client.fold(2)
    client.post(SourceEnded(1))
    assert client.of(Settled)[2:] == [Settled(1, 2, Status.OK)] and client.of(Ended) == [Ended(1)]
    assert client.ledger()[:5] == (4, 3, 0, 0, 1)


def test_next_phase_gets_only_what_its_window_has_room_for() -> None:
    """With a window of one, results go one at a time."""
    client = Reducing(window=1)
    client.fold(0, b"x", b"y")
    assert [item.payload for item in client.sent_to(peer_of("two"))] == [b"x"]
    [behind] = {send.batch.header.job.number for send in client.of(Send) if send.peer == peer_of("two")}
    client.outcome(behind, 0, b"X", Status.OK)
    client.post(Consumed(1, 1, 1, 0))
    assert [item.payload for item in client.sent_to(peer_of("two"))] == [b"x", b"y"]


def test_result_rejected_by_the_next_stage_is_resent_after_a_backoff() -> None:
    """It does not wait for the next heartbeat."""
    client = Reducing()
    client.fold(0, b"x")
    [behind] = {send.batch.header.job.number for send in client.of(Send) if send.peer == peer_of("two")}
    client.outcome(behind, 0, b"", Status.BUSY)
    client.advance(REJECTION_BACKOFF.first_ns / NS)
    assert [item.attempt for item in client.sent_to(peer_of("two"))] == [1, 1]


def test_key_that_fails_to_fold_does_not_affect_other_keys() -> None:
    """One message of the group counts as failed."""
    client = Reducing()
    table = encode_table(Table.of([FoldEntry(b"bad", b"why", 0, failed=True), FoldEntry(b"good", b"x", 0)]))
    client.outcome(1, Span(0, 2), table, Status.FOLDED)
    assert [(item.payload, item.status) for item in client.delivered()] == [(b"why", Status.FAILED)]
    assert [item.payload for item in client.sent_to(peer_of("two"))] == [b"x"]


def test_messages_that_end_before_folding_keep_their_own_outcomes() -> None:
    """This includes messages without a result."""
    client = Reducing()
    for sequence, status in enumerate((Status.EXPIRED, Status.FAILED, Status.EMPTY)):
        client.outcome(1, sequence, b"", status)
    assert client.ledger()[:5] == (4, 1, 1, 1, 0)
    assert client.of(Absorbed) == [Absorbed(1, 2, 1)] and client.of(Settled) == [Settled(1, 1, Status.OK)]


def test_job_ends_after_its_last_result() -> None:
    """Its source and first phase ended earlier."""
    client = Reducing(window=1)
    client.fold(0, b"x", b"y")
    [behind] = {send.batch.header.job.number for send in client.of(Send) if send.peer == peer_of("two")}
    client.fold(2, b"z")
    client.post(SourceEnded(1))
    for sequence in range(3):
        assert [item.sequence for item in client.sent_to(peer_of("two"))] == list(range(sequence + 1))
        assert client.of(Ended) == []
        client.outcome(behind, sequence, b"", Status.EMPTY if sequence == 2 else Status.OK)
        client.post(Consumed(1, 1, 1, 0))
    assert client.of(Ended) == [Ended(1)] and set(client.node.jobs) == {1}
    assert {demand.number for demand in client.of(Demand)} == {1}, "the caller sees no internal job"
    assert client.delivered()[1:] == [Item(1, b""), Item(2, (), Status.MANY)], "no result differs from an empty result"


def test_suspects_of_a_dead_reducer_are_folded_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next is sent when an earlier one has been absorbed."""
    monkeypatch.setattr("palm.core.delivery.quarantine.MAX_SUSPECTS", 1)
    client = Reducing()
    client.down("one")
    client.reducer(1)
    for sequence in range(3):
        sent = [send.batch for send in client.of(Send) if send.peer == peer_of("one", 1)]
        assert [batch.sequences for batch in sent if batch.header.job.number == 1] == [[n] for n in range(sequence + 1)]
        client.fold(sequence, b"x", count=1)


def test_message_that_fails_between_two_reductions_ends_once() -> None:
    """It does not end again with its group."""
    client = Reducing(twice=True)
    client.fold(0, b"x", b"y")
    [behind] = {send.batch.header.job.number for send in client.of(Send) if send.peer == peer_of("two")}
    client.outcome(behind, 0, Failure("HANDLER_RAISED", "ValueError", "x"), Status.FAILED)
    assert client.of(Settled) == []
    client.outcome(behind, Span(1, 1), encode_table(Table.of([FoldEntry(b"", b"Y", 1)])), Status.FOLDED)
    assert [effect.payloads for effect in client.of(Deliver)][1:] == [[b"Y"]]
    assert client.of(Settled) == [Settled(1, 1, Status.FAILED), Settled(1, 1, Status.OK)]
    client.fold(2, b"z", b"w")
    client.outcome(behind, Span(2, 2), encode_table(Table.of([FoldEntry(b"", b"why", 2, failed=True)])), Status.FOLDED)
    assert client.of(Settled)[2:] == [Settled(1, 1, Status.FAILED), Settled(1, 1, Status.OK)]


def test_table_covering_an_ended_message_is_dropped_and_the_rest_are_resent() -> None:
    """One message's value cannot be removed from a table."""
    client = Reducing()
    client.post(Cancelled(1, (1,)))
    client.forget()
    client.fold(0, b"x")
    assert [(item.sequence, item.attempt) for item in client.sent_to(peer_of("one"))] == [(0, 2)]
    assert client.of(Absorbed) == [] and client.node.jobs[1].counts.duplicates == 2
    client.fold(0, b"x", count=1)
    assert client.of(Absorbed) == [Absorbed(1, 0, 1)]


@pytest.mark.parametrize(
    ("payload", "status", "reason"),
    [(Failure("HANDLER_RAISED", "ValueError", "x"), Status.FAILED, "HANDLER_RAISED"), (b"3", Status.OK, "BAD_RESULT")],
)
def test_group_fails_if_its_tables_cannot_be_folded(payload: Payload, status: Status, reason: str) -> None:
    """Either the round failed, or its result is not a table."""
    client = Reducing()
    client.fold(0, b"x", count=1)
    client.fold(1, b"y", count=1)
    [rounds] = {send.batch.header.job.number for send in client.of(Send) if send.batch.header.form}
    client.outcome(rounds, 0, payload, status)
    [[failure]] = [deliver.payloads for deliver in client.of(Deliver)]
    assert isinstance(failure, Failure) and (failure.reason, failure.server) == (reason, "one")
    assert client.of(Settled) == [Settled(1, 2, Status.FAILED)]


def test_reduction_is_rejected_where_it_would_be_wrong() -> None:
    """It cannot be at-most-once, used in a single call, or placed inside a branch."""
    client = Reducing()
    client.open("one.f", number=2, at_most_once=True)
    client.up("fork")
    client.post(InstanceUp(instance_of("fork", kind="SourceServer")))
    client.open(["fork.f", [["one.f"], ["two.g"]]], number=4)  # type: ignore[list-item]
    endless = Opened(
        3,
        JobSpec(route=parse_route("one.f"), window=1, window_bytes=1, deadline=None, at_most_once=False, endless=True),
    )
    client.post(endless)
    texts = {end.number: str(end.error) for end in client.of(Ended)}
    assert "more than once" in texts[2] and "no result until a job ends" in texts[3]
    assert "is inside a branch" in texts[4]


def test_partial_group_gets_a_result_when_the_source_ends() -> None:
    """Until then it may still grow."""
    client = Reducing()
    client.offer(b"e")
    for first, count in ((0, 2), (2, 2), (4, 1)):
        client.fold(first, b"x", count=count)
    assert len(client.sent_to(peer_of("two"))) == 2
    client.post(SourceEnded(1))
    assert len(client.sent_to(peer_of("two"))) == 3


def test_absorbed_messages_are_cancelled_with_their_job() -> None:
    """Every message is counted in the end."""
    client = Reducing()
    client.fold(0, b"x", count=1)
    client.post(Cancelled(1))
    assert client.of(Settled) == [Settled(1, 1, Status.CANCELLED)]
    assert client.ledger()[:5] == (4, 0, 4, 0, 0)


def test_results_waiting_for_the_next_stage_count_against_the_window() -> None:
    """So a slow stage slows down the source."""
    client = Reducing(twice=True, window=4)
    client.fold(0, *map(b"%d".__mod__, range(9)))
    [behind] = {send.batch.header.job.number for send in client.of(Send) if send.peer == peer_of("two")}
    for sequence in (0, 2, 4, 6):
        assert client.demanded() == 4
        client.outcome(
            behind, Span(sequence, 1), encode_table(Table.of([FoldEntry(b"", b"Y", sequence)])), Status.FOLDED
        )
    assert client.demanded() == 5


def test_excess_partial_results_count_against_the_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client holds all of them in memory."""
    monkeypatch.setattr("palm.core.client.reduction_pipeline.MAX_PARTIALS", 0)
    client = Reducing(window=4)
    for first in (0, 2):
        client.fold(first, b"x", count=1)
    assert client.demanded() == 4

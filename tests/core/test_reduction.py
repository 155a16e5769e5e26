"""The client's side of a reduction (ranges, merges and groups), checked against a plain Python fold."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.client import reduction as module
from palm.core.client.reduction import FAN_IN, MAX_TABLES_PER_ROUND, Group, Reduction, Round
from palm.core.reduction.folding import Span
from tests.support.examples import scaled


def absorbed(reduction: Reduction, *spans: tuple[int, int]) -> None:
    for first, count in spans:
        reduction.absorb(Span(first, count), b"".join(b"%d." % one for one in range(first, first + count)))


def fold_all(reduction: Reduction, rounds: list[Round]) -> int:
    """Run rounds until none is left, and return their number. Folding concatenates the tables' bytes."""
    count = 0
    while rounds:
        for partial, tables in rounds:
            count += 1
            reduction.on_merged(partial, [b"".join(tables)])
        rounds = reduction.start_rounds()
    return count


def test_final_result_is_one_table_of_all_messages_in_order() -> None:
    """Spans may arrive in any order, and a failed message does not block it."""
    reduction = Reduction(0)
    absorbed(reduction, (4, 2), (0, 3))
    assert reduction.pop_finished_groups() == []
    reduction.record_gap(3)
    reduction.on_source_ended(6)
    assert reduction.pop_finished_groups() == [], "two tables are to be folded"
    assert fold_all(reduction, reduction.start_rounds()) == 1
    assert reduction.pop_finished_groups() == [Group(0, 6, 5, [b"0.1.2.4.5."], None)]
    assert reduction.is_finished and not reduction.partial_count


def test_no_result_is_returned_before_the_source_ends() -> None:
    reduction = Reduction(0)
    absorbed(reduction, (0, 3))
    assert reduction.pop_finished_groups() == [] and not reduction.is_finished


def test_groups_are_returned_in_order_and_the_last_may_be_short() -> None:
    """The second group waits for the first."""
    reduction = Reduction(4)
    absorbed(reduction, (4, 4), (8, 1), (1, 3))
    assert reduction.pop_finished_groups() == []
    absorbed(reduction, (0, 1))
    fold_all(reduction, reduction.start_rounds())
    assert [group.table for group in reduction.pop_finished_groups()] == [[b"0.1.2.3."], [b"4.5.6.7."]]
    reduction.on_source_ended(9)
    assert not reduction.is_finished
    assert [group.table for group in reduction.pop_finished_groups()] == [[b"8."]]
    assert reduction.is_finished


def test_span_across_two_groups_does_not_fit() -> None:
    assert Reduction(4).fits(Span(4, 4)) and not Reduction(4).fits(Span(3, 2)) and Reduction(0).fits(Span(3, 2))


def test_empty_job_has_no_groups() -> None:
    reduction = Reduction(0)
    reduction.on_source_ended(0)
    assert reduction.pop_finished_groups() == [] and reduction.is_finished


def test_failed_round_fails_its_group() -> None:
    """The group gets the round's outcome, and the next group is unaffected."""
    reduction = Reduction(2)
    absorbed(reduction, (0, 1), (1, 1), (2, 2))
    [(partial, _)] = reduction.start_rounds()
    reduction.on_merge_failed(partial, (b"poison", 5))
    first, second = reduction.pop_finished_groups()
    assert (first.failure, first.absorbed, first.table) == ((b"poison", 5), 2, None)
    assert (second.failure, second.table) == (None, [b"2.3."])


def test_round_size_is_limited() -> None:
    reduction = Reduction(0)
    for number in range(3 * MAX_TABLES_PER_ROUND):
        reduction.absorb(Span(number, 1), b"x")
    reduction.on_source_ended(3 * MAX_TABLES_PER_ROUND)
    assert [len(tables) for _, tables in reduction.start_rounds()] == [MAX_TABLES_PER_ROUND] * 3


def test_stored_partial_results_grow_logarithmically() -> None:
    """Ten thousand spans need only a few levels of the merge tree."""
    reduction, work, most = Reduction(0), 0, 0
    for number in range(10_000):
        reduction.absorb(Span(number, 1), b"x")
        for partial, tables in reduction.start_rounds():
            work += sum(map(len, tables))
            reduction.on_merged(partial, [b"".join(tables)])
        most = max(most, reduction.partial_count)
    assert most <= 5 * FAN_IN and work <= 4 * 10_000


@settings(max_examples=scaled(100))
@given(st.data(), st.integers(1, 60), st.sampled_from([0, 1, 3, 7]))
def test_spans_in_any_order_give_the_serial_fold(data: st.DataObject, sent: int, every: int) -> None:
    """This holds with gaps and delayed rounds."""
    spans: list[tuple[int, int]] = []
    at = 0
    while at < sent:
        count = data.draw(st.integers(1, min(9, sent - at, (every - at % every) if every else sent)))
        spans.append((at, count))
        at += count
    gone = {spans[i] for i in data.draw(st.sets(st.integers(0, len(spans) - 1)))}
    reduction = Reduction(every)
    pending: list[Round] = []
    groups: list[Group] = []
    for first, count in data.draw(st.permutations(spans)):
        if (first, count) in gone:
            for one in range(first, first + count):
                reduction.record_gap(one)
        else:
            absorbed(reduction, (first, count))
        pending += reduction.start_rounds()
        while pending and data.draw(st.booleans()):
            partial, tables = pending.pop(data.draw(st.integers(0, len(pending) - 1)))
            reduction.on_merged(partial, [b"".join(tables)])
            pending += reduction.start_rounds()
        groups += reduction.pop_finished_groups()
    reduction.on_source_ended(sent)
    fold_all(reduction, pending + reduction.start_rounds())
    groups += reduction.pop_finished_groups()
    lost = {one for first, count in gone for one in range(first, first + count)}
    size = every or sent
    for number, group in enumerate(groups):
        kept = [one for one in range(number * size, min(sent, (number + 1) * size)) if one not in lost]
        assert b"".join(group.table or []) == b"".join(b"%d." % one for one in kept)
        assert group.absorbed == len(kept) and (group.table is None) == (not kept)
    assert len(groups) == -(-sent // size) and reduction.is_finished and not reduction.partial_count


def test_only_adjacent_tables_are_folded_together() -> None:
    """A full round of folded tables and one of new tables are ready at once."""
    reduction, rounds = Reduction(0), []
    for start in range(0, FAN_IN * FAN_IN, FAN_IN):
        absorbed(reduction, *((sequence, 1) for sequence in range(start, start + FAN_IN)))
        rounds += reduction.start_rounds()
    absorbed(reduction, *((sequence, 1) for sequence in range(FAN_IN * FAN_IN, FAN_IN * FAN_IN + FAN_IN)))
    assert len(rounds) == FAN_IN
    for partial, tables in rounds:
        reduction.on_merged(partial, [b"".join(tables)])
    fold_all(reduction, reduction.start_rounds())
    reduction.on_source_ended(FAN_IN * FAN_IN + FAN_IN)
    fold_all(reduction, reduction.start_rounds())
    [group] = reduction.pop_finished_groups()
    assert group.table == [b"".join(b"%d." % sequence for sequence in range(FAN_IN * FAN_IN + FAN_IN))]


def test_returned_groups_leave_no_state() -> None:
    """A job may have any number of groups."""
    reduction = Reduction(3)
    for first in range(0, 99, 3):
        absorbed(reduction, (first + 1, 1))
        reduction.record_gap(first)
        reduction.record_gap(first + 2)
        assert len(reduction.pop_finished_groups()) == 1
    assert not reduction._starts and not reduction._stops


def test_failed_group_is_not_folded_further() -> None:
    reduction = Reduction(0)
    absorbed(reduction, *((one, 1) for one in range(FAN_IN)))
    [(partial, _)] = reduction.start_rounds()
    reduction.on_merge_failed(partial, (b"why", 1))
    absorbed(reduction, *((one, 1) for one in range(FAN_IN, 3 * FAN_IN)))
    assert reduction.start_rounds() == []


def test_tables_before_a_busy_one_are_folded_without_waiting_for_it() -> None:
    reduction = Reduction(0)
    for first in (FAN_IN, 0):
        absorbed(reduction, *((one, 1) for one in range(first, first + FAN_IN)))
        assert len(reduction.start_rounds()) == 1


def test_all_adjacent_tables_are_folded_when_too_many_are_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes ranges that have not changed recently."""
    monkeypatch.setattr(module, "MAX_PARTIALS", 3)
    reduction = Reduction(0)
    absorbed(reduction, (0, 1), (1, 1))
    assert reduction.start_rounds() == []
    absorbed(reduction, (10, 1))
    assert reduction.start_rounds() == []
    absorbed(reduction, (11, 1))
    assert len(reduction.start_rounds()) == 2

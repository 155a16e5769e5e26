"""The dedup table of one job and stage."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.delivery.dedup import Answer, DedupTable
from palm.core.delivery.parts import divide
from palm.core.message import Failure, Status
from tests.core.nodes import HEADER, peer_of
from tests.support.examples import scaled


@pytest.mark.parametrize("items", [range(4, 24), [4, 9, 5], divide(4, 0, 9, 3), divide(4, 0, 9, 20)])
def test_forgotten_messages_and_parts_can_run_again(items) -> None:
    """The other messages stay, and only those that were running are reported."""
    table = DedupTable(HEADER)
    table.mark_all_running(range(4))
    table.mark_all_running(items)
    assert list(table.forget(items)) == list(range(len(items)))
    assert not table.forget(items) and not table.forget([]) and table.running() == [0, 1, 2, 3]
    assert len(table.mark_all_running(items)) == len(items)
    table.record_answer(items[0], b"r", Status.OK)
    assert list(table.forget(items)) == list(range(1, len(items))) and table.cached_answer(items[0]) is None


def test_failures_are_cached_with_their_status() -> None:
    table, failure = DedupTable(HEADER), Failure("HANDLER_RAISED", "ValueError", "no")
    table.mark_running(1)
    table.record_answer(1, failure, Status.FAILED)
    table.mark_running(2)
    table.record_answer(2, b"", Status.EMPTY)
    assert [table.cached_answer(one) for one in (1, 2)] == [Answer(failure, Status.FAILED), Answer(b"", Status.EMPTY)]


def test_nothing_below_the_watermark_is_stored_or_run() -> None:
    table = DedupTable(HEADER)
    for sequence in range(10):
        table.mark_running(sequence)
        table.record_answer(sequence, b"", Status.OK)
    table.record_sent(range(10), peer_of("two"))
    table.advance(7)
    assert len(table) == 3
    assert not any(map(table.mark_running, range(7)))
    assert table.last_sent_to(6) is None and table.last_sent_to(7) == peer_of("two")
    assert not table.record_answer(2, b"late", Status.OK)


@settings(max_examples=scaled(100))
@given(
    st.lists(
        st.one_of(
            st.tuples(st.sampled_from(["take", "answer", "untake"]), st.integers(0, 30)),
            st.tuples(st.just("advance"), st.integers(0, 40)),
        ),
        max_size=80,
    )
)
def test_table_matches_a_model_at_every_step(operations: list[tuple[str, int]]) -> None:
    """It holds nothing below the watermark."""
    table, floor = DedupTable(HEADER), 0
    model: dict[int, bytes | None] = {}
    for operation, sequence in operations:
        if operation == "take":
            new = sequence >= floor and sequence not in model
            assert table.mark_running(sequence) == new
            if new:
                model[sequence] = None
        elif operation == "answer":
            runs = sequence in model and model[sequence] is None
            assert table.record_answer(sequence, b"%d" % sequence, Status.OK) == runs
            if runs:
                model[sequence] = b"%d" % sequence
        elif operation == "untake":
            table.unmark_running(sequence)
            if sequence in model and model[sequence] is None:
                del model[sequence]
        else:
            table.advance(sequence)
            floor = max(floor, sequence)
            model = {key: value for key, value in model.items() if key >= floor}
        assert len(table) == len(model)
        for key in range(41):
            answer = model.get(key)
            assert table.cached_answer(key) == (None if answer is None else Answer(answer, Status.OK))
            assert table.is_running(key) == (key in model and model[key] is None)


def test_parts_are_kept_as_long_as_their_message() -> None:
    """The watermark refers only to whole messages."""
    table = DedupTable(HEADER)
    over, open_ = divide(0, 0, 9, 2), divide(1, 0, 9, 2)
    table.mark_all_running([*over, *open_])
    table.record_parts([*over, *open_])
    table.record_parts_sent([*over, *open_], peer_of("two"))
    table.advance(1)
    assert not any(map(table.has_message, over)) and all(map(table.has_message, open_))
    assert table.messages_at(peer_of("two")) == [1]


def test_parts_created_here_are_removed_with_their_message() -> None:
    """They were never marked as running, since the message arrived whole."""
    table, parts = DedupTable(HEADER), divide(0, 0, 9, 2)
    table.mark_all_running([0])
    table.record_parts_sent(parts, peer_of("two"))
    assert table.messages_at(peer_of("two")) == [0]
    table.advance(1)
    assert table.messages_at(peer_of("two")) == []


def test_attempts_are_kept_until_their_message_ends() -> None:
    table = DedupTable(HEADER)
    table.record_attempts([4, 5], [3, 3])
    table.mark_rejected([4, 5])
    table.advance(5)
    assert table.attempts([4, 5]) == [1, 3]
    assert table.not_rejected([5], [3]) == [] and table.not_rejected([5], [4]) == [0]


def test_earlier_destinations_are_kept_until_the_message_ends() -> None:
    """A long job uses no more memory than a short one."""
    table, before = DedupTable(HEADER), peer_of("two")
    table.mark_all_running([1, 2])
    table.record_earlier_destination([1, 2], before)
    table.advance(2)
    assert not table.may_have_received([1], before) and table.may_have_received([2], before)

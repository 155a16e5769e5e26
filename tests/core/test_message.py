"""Slicing batches and deriving headers, without needless copies."""

from __future__ import annotations

import pytest

from palm.core.delivery.parts import Part, divide
from palm.core.message import Failure, Payload, Status, results_bytes, select_items, select_messages
from tests.core.nodes import HEADER, batch_of


def test_consecutive_indices_into_a_range_give_a_range() -> None:
    """Thousands of messages then cost as little as one."""
    values = range(10, 20)
    assert select_items(values, [2, 3, 4]) == select_items(values, range(2, 5)) == range(12, 15)
    assert select_items(values, [1, 3, 2, 4]) == [11, 13, 12, 14] and select_items(values, []) == []


def test_selecting_all_messages_returns_the_same_batch() -> None:
    """Picking some keeps their attempts and statuses."""
    batch = batch_of(4, 5, 6, attempts=[1, 2, 3], statuses=[0, 1, 0])
    assert select_messages(batch, [0, 1, 2]) is batch
    some = select_messages(batch, [0, 2])
    assert (some.sequences, some.payloads, some.attempts, some.statuses) == ([4, 6], [b"4", b"6"], [1, 3], [0, 0])


def test_parts_and_whole_messages_have_different_headers() -> None:
    part = divide(0, 0, 9, 2)[0]
    assert isinstance(part, Part) and HEADER.for_item(part).parts
    assert HEADER.for_item(0) is HEADER and HEADER.for_item(part).for_item(0) == HEADER


@pytest.mark.parametrize(
    ("payload", "status", "size"),
    [(b"abc", Status.OK, 3), ((b"a", b"bc"), Status.MANY, 3), (Failure("X", "X", "long"), Status.FAILED, 0)],
)
def test_results_bytes_is_the_total_size_of_the_results(payload: Payload, status: int, size: int) -> None:
    """The job window counts it."""
    assert results_bytes(payload, status) == size

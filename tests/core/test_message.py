"""Batches and headers: what is taken out of them, and when nothing new is made."""

from __future__ import annotations

import pytest

from palm.core.delivery.parts import Part, divide
from palm.core.message import Failure, Payload, Status, column, picked, results_bytes
from tests.core.cast import HEADER, batch_of


def test_neighbours_of_a_range_are_a_range() -> None:
    """Thousands of messages then cost as little as one."""
    values = range(10, 20)
    assert column(values, [2, 3, 4]) == column(values, range(2, 5)) == range(12, 15)
    assert column(values, [1, 3, 2, 4]) == [11, 13, 12, 14] and column(values, []) == []


def test_a_batch_of_which_all_is_picked_is_the_batch() -> None:
    """Others have what belongs to their items."""
    batch = batch_of(4, 5, 6, attempts=[1, 2, 3], statuses=[0, 1, 0])
    assert picked(batch, [0, 1, 2]) is batch
    some = picked(batch, [0, 2])
    assert (some.sequences, some.payloads, some.attempts, some.statuses) == ([4, 6], [b"4", b"6"], [1, 3], [0, 0])


def test_parts_have_a_header_of_their_own_and_messages_keep_theirs() -> None:
    """Those that go together are known by it."""
    part = divide(0, 0, 9, 2)[0]
    assert isinstance(part, Part) and HEADER.of(part).parts
    assert HEADER.of(0) is HEADER and HEADER.of(part).of(0) == HEADER


@pytest.mark.parametrize(
    ("payload", "status", "size"),
    [(b"abc", Status.OK, 3), ((b"a", b"bc"), Status.MANY, 3), (Failure("X", "X", "long"), Status.FAILED, 0)],
)
def test_what_a_caller_has_yet_to_take_weighs_as_much_as_its_results(payload: Payload, status: int, size: int) -> None:
    """Its window is counted in bytes, too."""
    assert results_bytes(payload, status) == size

"""The helpers of the container tests detect the problems that they are meant to detect."""

from __future__ import annotations

import pytest

from tests.support.chaos import ACTIONS, script
from tests.support.containers import Event
from tests.support.registry_load import differences, missing_writes

HISTORY = [Event(revision=number, deleted=False, key="k", value=b"%d" % number) for number in range(2, 6)]


def test_identical_histories_have_no_differences() -> None:
    assert differences(HISTORY, list(HISTORY)) == []


@pytest.mark.parametrize(
    ("fault", "seen"),
    [
        ("lost", HISTORY[:2] + HISTORY[3:]),
        ("doubled", HISTORY[:2] + HISTORY[1:]),
        ("out of order", [HISTORY[1], HISTORY[0], *HISTORY[2:]]),
        ("invented", [*HISTORY, Event(revision=9, deleted=True, key="k", value=b"")]),
    ],
)
def test_each_kind_of_difference_is_named(fault: str, seen: list[Event]) -> None:
    """Lost, duplicated, reordered and invented events are each reported as exactly that."""
    assert {line.startswith(fault) for line in differences(HISTORY, seen)} == {True}


def test_confirmed_write_missing_from_the_history_is_detected() -> None:
    """A confirmed write at another revision counts as missing."""
    missing = Event(revision=7, deleted=False, key="k", value=b"7")
    assert len(missing_writes(HISTORY, {2: HISTORY[0], 7: missing})) == 1


def test_fault_script_depends_only_on_its_seed() -> None:
    """Every action occurs early in the script."""
    assert script(1, 3, 90) == script(1, 3, 90) != script(2, 3, 90)
    assert {fault.action for fault in script(1, 3, 90)[:3]} == set(ACTIONS)
    assert sum(fault.for_s + fault.then_rest_s for fault in script(1, 3, 90)) >= 90

"""Predicting the wait in a queue, in order to reject calls."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from palm.core.message import Peer
from palm.core.scheduling.throughput import Throughput, calls_ahead
from tests.core.scheduling.windows import MS


def measured(*finished: int) -> tuple[Throughput, int]:
    """Return a queue that has finished this many messages in successive periods of 100 ms, and the time."""
    throughput = Throughput(0)
    for period, count in enumerate(finished, 1):
        throughput.record(count, period * 100 * MS)
    return throughput, len(finished) * 100 * MS


def wait_ms(finished: list[int], ahead: int, remaining_ms: int) -> float | None:
    throughput, now = measured(*finished)
    wait = throughput.excessive_wait(ahead, remaining_ms * MS, now, is_new=True)
    return None if wait is None else wait / MS


def test_call_is_rejected_only_if_the_queue_outlasts_its_deadline() -> None:
    assert wait_ms([5, 5], 50, 1000) is None
    assert wait_ms([5, 5], 51, 1000) == 1020


def test_nothing_is_rejected_before_two_periods() -> None:
    assert wait_ms([5], 10_000, 100) is None


def test_nothing_is_rejected_before_a_tenth_of_the_time_limit() -> None:
    assert wait_ms([5] * 9, 10_000, 10_000) is None
    assert wait_ms([5] * 10, 10_000, 10_000) == 200_000


def test_one_slow_message_does_not_change_the_estimate() -> None:
    assert wait_ms([5, 5, 5, 0, 0, 0, 1], 100, 1000) == 2000


def test_slowdown_counts_after_five_periods() -> None:
    assert wait_ms([50] * 9 + [1] * 5, 100, 1000) == 10_000


@given(st.lists(st.integers(0, 999), min_size=2, max_size=4), st.integers(10, 20))
@example([0, 50, 100], 10)
def test_optimistic_estimate_does_not_depend_on_when_instances_finish(phases_ms: list[int], seconds: int) -> None:
    """Each instance finishes one message a second, so this queue needs 60% of the time limit."""
    throughput = Throughput(0, is_optimistic=True)
    for now in sorted((1000 * second + phase) * MS for second in range(seconds) for phase in phases_ms):
        throughput.record(1, now)
        assert throughput.excessive_wait(36 * len(phases_ms), 60_000 * MS, now, is_new=False) is None


def test_sudden_increase_in_capacity_counts_at_once() -> None:
    assert wait_ms([5] * 8 + [20], 100, 1000) is None


def test_new_calls_need_headroom_for_a_while_after_a_rejection() -> None:
    throughput, now = measured(5, 5)
    second = 1000 * MS
    assert throughput.excessive_wait(100, second, now, is_new=True)
    assert throughput.excessive_wait(45, second, now, is_new=False) is None
    assert throughput.excessive_wait(40, second, now, is_new=True) is None
    assert throughput.excessive_wait(45, second, now, is_new=True) == 900 * MS
    assert throughput.excessive_wait(45, second, now + second, is_new=True) is None


@pytest.mark.parametrize(
    ("queued", "ahead"),
    [({"me": 7}, 7), ({"other": 100}, 1), ({"me": 2, "other": 100}, 5), ({"me": 100, "other": 2}, 103), ({}, 0)],
)
def test_call_waits_for_its_own_client_and_for_turns_of_the_others(queued: dict[Peer, int], ahead: int) -> None:
    assert calls_ahead(queued, sum(queued.values()), Peer("me")) == ahead

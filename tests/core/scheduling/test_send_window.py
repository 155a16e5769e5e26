"""Send windows follow the rate at which an instance finishes messages."""

from __future__ import annotations

import pytest

from palm.core.limits import MAX_IN_FLIGHT
from palm.core.scheduling.send_window import GROWTH_INTERVAL_NS, GROWTH_STEP, TARGET_NS, UNTRIED_LIMIT
from tests.core.nodes import BEGIN
from tests.core.scheduling.windows import MS, finish, keep_full, window_to


@pytest.mark.parametrize("slots", [1, 8])
def test_new_window_has_room_for_one_message_more_than_its_slots(slots: int) -> None:
    window = window_to(slots=slots)
    assert window.free_slots(BEGIN) == slots + 1
    window.record_sent(slots + 1, BEGIN)
    assert window.free_slots(BEGIN) == 0 and window.destination.in_flight == slots + 1


@pytest.mark.parametrize(
    ("each_ms", "trip_ms", "limit"), [(1, 0, 101), (20, 0, 6), (1000, 0, 2), (20, 100, 11), (1000, 100, 2)]
)
def test_limit_is_the_work_of_the_target_time_and_a_round_trip(each_ms: int, trip_ms: int, limit: int) -> None:
    window = window_to()
    window.destination.rtt_ns = trip_ms * MS
    keep_full(window, each_ms * MS, 3000 * MS)
    assert window.limit == limit


def test_limit_survives_a_pause_with_an_empty_window() -> None:
    window = window_to()
    now = keep_full(window, MS, 500 * MS)
    for _ in range(window.in_flight):
        now += MS
        finish(window, now)
    keep_full(window, MS, 100 * MS, now + 60_000 * MS)
    assert window.limit == 101


def test_limit_shrinks_when_nothing_finishes() -> None:
    window = window_to()
    now = keep_full(window, MS, 500 * MS)
    window.shrink(now + TARGET_NS - 1)
    assert window.limit == 101
    window.shrink(now + TARGET_NS)
    assert window.limit == 2


@pytest.mark.parametrize(("took", "limits"), [(MS, [9, 37, 149]), (40 * MS, [3, 6, 10])])
def test_window_quadruples_only_if_all_its_messages_finish_quickly(took: int, limits: list[int]) -> None:
    window, seen = window_to(), []
    for now in range(BEGIN, BEGIN + 3 * took, took):
        window.record_sent(window.free_slots(now), now)
        finish(window, now + took, window.in_flight)
        seen.append(window.limit)
    assert seen == limits


def test_instance_that_fails_at_once_gets_no_larger_window() -> None:
    window = window_to()
    for now in range(BEGIN, BEGIN + 10 * MS, MS):
        window.record_sent(2, now)
        finish(window, now + MS, 0, 2)
    assert window.limit == 2


def test_large_window_offers_no_room_until_a_quarter_is_free() -> None:
    window = window_to()
    now = keep_full(window, MS, 500 * MS)
    window.add(window.limit - window.in_flight - 24)
    assert window.free_slots(now) == 0
    window.add(-1)
    assert window.free_slots(now) == 25


def test_untried_instance_gets_few_messages_until_it_succeeds_or_time_passes() -> None:
    window = window_to(slots=0)
    assert window.free_slots(BEGIN) == UNTRIED_LIMIT
    window.record_sent(UNTRIED_LIMIT, BEGIN)
    assert window.free_slots(BEGIN + TARGET_NS - 1) == 0
    assert window.free_slots(BEGIN + TARGET_NS) == MAX_IN_FLIGHT - UNTRIED_LIMIT
    finish(window, BEGIN + 1)
    assert window.free_slots(BEGIN + 1) == MAX_IN_FLIGHT - UNTRIED_LIMIT + 1


def test_function_without_flow_control_has_no_limit() -> None:
    assert window_to(slots=0, is_paced=False).free_slots(BEGIN) == MAX_IN_FLIGHT


def test_pause_doubles_for_each_overload_and_ends_with_a_result() -> None:
    window = window_to()
    window.record_sent(1, BEGIN)
    window.record_rejection(BEGIN)
    window.record_rejection(BEGIN + MS)
    assert [window.free_slots(BEGIN + ms * MS) for ms in (49, 50)] == [0, 1]
    window.record_rejection(BEGIN + 50 * MS)
    assert [window.free_slots(BEGIN + ms * MS) for ms in (149, 150)] == [0, 1]
    finish(window, BEGIN + 60 * MS)
    assert window.free_slots(BEGIN + 60 * MS) > 0


def test_unlimited_window_shrinks_to_the_accepted_messages_and_then_grows() -> None:
    window = window_to(slots=0, is_paced=False)
    window.record_sent(1000, BEGIN)
    window.add(-840)
    window.record_rejection(BEGIN)
    assert window.limit == 160
    finish(window, BEGIN + MS, 160)
    assert window.free_slots(BEGIN + MS) == 170
    assert window.free_slots(BEGIN + MS + GROWTH_INTERVAL_NS) == 170 + GROWTH_STEP


def test_window_without_slots_is_soon_large_again_after_a_single_refusal() -> None:
    window = window_to(slots=0, is_paced=False)
    window.record_rejection(BEGIN)
    rooms = [window.free_slots(BEGIN + step * GROWTH_INTERVAL_NS) for step in range(1, 13)]
    assert rooms[4] < 100 and rooms[-1] > 5000


def test_duplicate_report_cannot_make_the_count_negative() -> None:
    window = window_to()
    window.record_sent(2, BEGIN)
    window.add(-2)
    window.add(-2)
    assert window.in_flight == window.destination.in_flight == 0


def test_unconfirmed_large_payloads_mean_congestion_after_the_target_time() -> None:
    destination = window_to().destination
    destination.unconfirmed_since = BEGIN
    assert not destination.is_congested(BEGIN + TARGET_NS - 1) and destination.is_congested(BEGIN + TARGET_NS)

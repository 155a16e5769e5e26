"""The job window respects its limit, and grows while messages are fast."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.client.window import (
    FAST_WINDOW_NS,
    MAX_WINDOW,
    MIN_WINDOW,
    SLOW_START_INTERVAL_NS,
    WINDOW,
    Unset,
    Window,
)
from tests.support.examples import scaled

COUNTS = st.integers(0, 2_000)


@settings(max_examples=scaled(100))
@given(
    st.integers(1, 500),
    st.integers(1, 10_000),
    st.lists(st.one_of(st.tuples(st.just("record_payloads"), st.integers(1, 9), COUNTS), COUNTS)),
    COUNTS,
    st.integers(-10, 20_000),
)
def test_room_never_exceeds_the_limit(
    limit: int, limit_bytes: int, history: list[tuple[str, int, int] | int], messages: int, used: int
) -> None:
    """An empty window always has room."""
    window = Window(limit, limit_bytes)
    for event in history:
        if isinstance(event, tuple):
            window.record_payloads(event[1], event[2])
        else:
            window.resize(event, event)
        assert window.size == limit
    room = window.free_slots(messages, used)
    assert room >= 0
    assert messages == 0 or messages + room <= max(messages, limit)
    assert window.free_slots(0, used) >= 1


def test_byte_limit_uses_recent_payload_size() -> None:
    """A window of 1,000 bytes has room for ten payloads of 100 bytes, less what is already held."""
    window = Window(128, 1_000)
    window.record_payloads(4, 400)
    assert window.free_slots(0, 0) == 10
    assert window.free_slots(4, 400) == 6
    assert window.free_slots(10, 1_000) == 0


def test_requested_payloads_count_against_the_byte_limit() -> None:
    """They are assumed to be as large as recent ones."""
    window = Window(128, 1_000)
    window.record_payloads(4, 400)
    assert window.free_slots(10, 400, demanded=6) == 0
    assert window.free_slots(6, 400, demanded=2) == 4


def test_window_asks_for_few_payloads_until_it_has_seen_one() -> None:
    """Their size is still unknown."""
    window = Window(1_024, 1 << 20)
    assert window.free_slots(0, 0) == MIN_WINDOW
    window.record_payloads(1, 0)
    assert window.free_slots(1, 0) == 1_023


def test_payload_larger_than_the_window_still_passes() -> None:
    """An empty window always has room for one message."""
    window = Window(128, 1_000)
    window.record_payloads(1, 5_000)
    assert window.free_slots(0, 0) == 1
    assert window.free_slots(1, 5_000) == 0


def piped(window: Window, work_ns: int, seconds: float) -> int:
    """Keep a window full of messages that take `work_ns` each, and return its final size."""
    now, through = 10**12, 0
    end = now + int(seconds * 1e9)
    while now < end:
        chunk = max(1, window.size // 4)
        now += chunk * work_ns
        through += chunk
        window.resize(through, now)
    return window.size


def test_default_window_grows_while_messages_are_fast() -> None:
    """It reaches its maximum at 2 us per message, and does not grow at 100 us."""
    assert piped(Window(WINDOW, 1 << 26), 2_000, 1) == MAX_WINDOW
    assert piped(Window(WINDOW, 1 << 26), 100_000, 10) == WINDOW


def test_window_grows_only_after_a_full_window_has_finished() -> None:
    window, sizes = Window(WINDOW, 1 << 26), []
    for through in (1, WINDOW - 1, WINDOW, WINDOW + 1):
        window.resize(through, through)
        sizes.append(window.size // WINDOW)
    assert sizes == [1, 1, 2, 2]


def test_window_chosen_by_the_caller_never_changes() -> None:
    assert piped(Window(1_024, 1 << 26), 2_000, 1) == 1_024


def test_grown_window_resets_when_messages_become_slow() -> None:
    """It does not wait for a full window, which could take minutes."""
    window = Window(WINDOW, 1 << 26)
    piped(window, 2_000, 1)
    window.resize(1 << 30, 10**13)
    assert window.size == WINDOW


def test_slow_start_doubles_until_the_first_result() -> None:
    """After that the whole window is available."""
    window, begin = Window(1_000, 1 << 20), 10**12 + 7
    window.record_payloads(1, 1, begin)
    assert [window.slow_start_limit(begin + pauses * SLOW_START_INTERVAL_NS) for pauses in range(3)] == [
        MIN_WINDOW,
        2 * MIN_WINDOW,
        4 * MIN_WINDOW,
    ]
    assert window.grows_at(begin + 1) == begin + SLOW_START_INTERVAL_NS
    window.record_results(1, 1)
    assert window.slow_start_limit(begin) == 1_000 and window.grows_at(begin) is None


def test_mean_payload_size_falls_slowly() -> None:
    """Each smaller batch moves it a quarter of the way."""
    window = Window(128, 1_000)
    window.record_payloads(1, 100)
    window.record_payloads(1, 20)
    assert window.free_slots(0, 0) == 1_000 // 80


def test_window_doubles_when_fast_and_resets_when_slow() -> None:
    """Between the two thresholds it stays the same."""
    for took, size in (
        (FAST_WINDOW_NS - 1, 16),
        (FAST_WINDOW_NS, 8),
        (4 * FAST_WINDOW_NS - 1, 8),
        (4 * FAST_WINDOW_NS, 4),
    ):
        window, now = Window(Unset(4), 1 << 20), 1_000 * FAST_WINDOW_NS
        for through, later in ((0, 0), (4, 1), (12, took)):
            now += later
            window.resize(through, now)
        assert window.size == size


def test_window_on_a_long_link_grows_after_one_round_trip_and_survives_two() -> None:
    window, now, consumed = Window(Unset(4), 1 << 20), 0, 0
    window.round_trip_ns = trip = 200_000_000
    for took, size in (trip, 8), (trip + FAST_WINDOW_NS, 8), (2 * trip, 8), (2 * trip + 4 * FAST_WINDOW_NS, 4):
        now += took
        consumed += window.size
        window.resize(consumed, now)
        assert window.size == size

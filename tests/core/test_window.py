"""The window: never more room than the limit, and more messages where they are quick."""

from __future__ import annotations

from hypothesis import given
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

COUNTS = st.integers(0, 2_000)


@given(
    st.integers(1, 500),
    st.integers(1, 10_000),
    st.lists(st.one_of(st.tuples(st.just("record_payloads"), st.integers(1, 9), COUNTS), COUNTS)),
    COUNTS,
    st.integers(-10, 20_000),
)
def test_there_is_never_more_room_than_the_limit(
    limit: int, limit_bytes: int, history: list[tuple[str, int, int] | int], messages: int, used: int
) -> None:
    """Whatever came before: messages and room never exceed the limit, and an empty window has room."""
    window = Window(limit, limit_bytes)
    for event in history:
        if isinstance(event, tuple):
            window.record_payloads(event[1], event[2])
        else:
            window.passed(event, event)
        assert window.size == limit
    room = window.room(messages, used)
    assert room >= 0
    assert messages == 0 or messages + room <= max(messages, limit)
    assert window.room(0, used) >= 1


def test_bytes_bound_the_room_by_the_size_of_late() -> None:
    """Payloads of 100 bytes in a window of 1,000 bytes: ten, of which what is held already takes its part."""
    window = Window(128, 1_000)
    window.record_payloads(4, 400)
    assert window.room(0, 0) == 10
    assert window.room(4, 400) == 6
    assert window.room(10, 1_000) == 0


def test_what_was_demanded_and_has_not_come_counts_in_bytes_too() -> None:
    """Payloads on their way from the source are expected to be as large as the others."""
    window = Window(128, 1_000)
    window.record_payloads(4, 400)
    assert window.room(10, 400, demanded=6) == 0
    assert window.room(6, 400, demanded=2) == 4


def test_a_window_that_has_seen_no_payload_asks_for_few() -> None:
    """Sizes are not known before the first payloads: a thousand of them could be of any size."""
    window = Window(1_024, 1 << 20)
    assert window.room(0, 0) == MIN_WINDOW
    window.record_payloads(1, 0)
    assert window.room(1, 0) == 1_023


def test_a_payload_larger_than_the_window_still_passes() -> None:
    """Soft in bytes: an empty window always has room for one."""
    window = Window(128, 1_000)
    window.record_payloads(1, 5_000)
    assert window.room(0, 0) == 1
    assert window.room(1, 5_000) == 0


def piped(window: Window, work_ns: int, seconds: float) -> int:
    """Pass messages that take so long each through a window that is kept full; how large it is then."""
    now, through = 10**12, 0
    end = now + int(seconds * 1e9)
    while now < end:
        piece = max(1, window.size // 4)
        now += piece * work_ns
        through += piece
        window.passed(through, now)
    return window.size


def test_a_window_that_nobody_has_set_grows_where_messages_are_quick() -> None:
    """At 2 us each up to the most; at 100 us there is nothing to gain, and what waits could go to somebody else."""
    assert piped(Window(WINDOW, 1 << 26), 2_000, 1) == MAX_WINDOW
    assert piped(Window(WINDOW, 1 << 26), 100_000, 10) == WINDOW


def test_a_window_grows_once_all_of_it_has_passed() -> None:
    """And is judged then."""
    window, sizes = Window(WINDOW, 1 << 26), []
    for through in (1, WINDOW - 1, WINDOW, WINDOW + 1):
        window.passed(through, through)
        sizes.append(window.size // WINDOW)
    assert sizes == [1, 1, 2, 2]


def test_a_window_that_was_set_stays_as_it_is() -> None:
    """It is the caller's word."""
    assert piped(Window(1_024, 1 << 26), 2_000, 1) == 1_024


def test_a_grown_window_is_as_at_first_once_its_messages_are_slow() -> None:
    """Before all of it has passed: that may take minutes."""
    window = Window(WINDOW, 1 << 26)
    piped(window, 2_000, 1)
    window.passed(1 << 30, 10**13)
    assert window.size == WINDOW


def test_more_may_be_under_way_the_longer_no_result_has_come() -> None:
    """Twice as many after each pause, since the first payload; all once a result was seen."""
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


def test_smaller_payloads_are_believed_slowly() -> None:
    """The next one may be large again: a quarter of the way with each."""
    window = Window(128, 1_000)
    window.record_payloads(1, 100)
    window.record_payloads(1, 20)
    assert window.room(0, 0) == 1_000 // 80


def test_a_window_doubles_where_it_passes_soon_and_is_the_first_again_where_that_takes_long() -> None:
    """Between the two it stays."""
    for took, size in (
        (FAST_WINDOW_NS - 1, 16),
        (FAST_WINDOW_NS, 8),
        (4 * FAST_WINDOW_NS - 1, 8),
        (4 * FAST_WINDOW_NS, 4),
    ):
        window, now = Window(Unset(4), 1 << 20), 1_000 * FAST_WINDOW_NS
        for through, later in ((0, 0), (4, 1), (12, took)):
            now += later
            window.passed(through, now)
        assert window.size == size

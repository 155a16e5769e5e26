"""Keeps the live streams of paused readers from filling the gateway's memory, over HTTP, WebSocket and gRPC.

A reader may pause forever, and its stream is never ended for that. Its generator then fills the stream's window, and a
window that has been granted cannot be taken back. So each window is sized for the number of open streams, and new
streams are refused while the results that have arrived fill the streams' share of the budget. A small reserve
then remains for the functions that did not fill it.

Windows are not reserved in advance, because most feeds are idle, and never fill theirs. A small window would
throttle an export among those feeds, so a fast stream's window is sized for the number of fast streams instead.

A feed that begins with a snapshot is fast too, and must count until it ends, because it may still fill its window. So
fast streams have levels, and each counts only those that have reached its own. An export soon leaves the feeds behind.

A snapshot in one result is one burst, but one of 8 MiB in small parts can reach the top level. With the default budget,
85 such streams limit an export to 32 KiB for each round trip between the gateway and the instance. A larger
`--buffer-memory` raises that number of streams in proportion. A fast stream also gets the whole WebSocket window of
2 MiB, which takes none of the gateway's memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Self

from palm.core.live.limits import BYTES_PER_RESULT, MAX_WINDOW_BYTES, first_window
from palm.errors import Overloaded
from palm.gateway.memory import KIB, MIB, REQUEST_BYTES, MemoryBudget, Reservation
from palm.messaging.jobs.runner import JobRunner

STREAM_BYTES = REQUEST_BYTES // 2
"""The fixed cost of a stream. With it, the share admits as many idle streams as the whole budget admits calls."""

WINDOW_DIVISOR = 12
"""With n streams open, a window is 1/(12n) of the share. Each stream has seen at least the older ones, so the windows
total at most a harmonic series. For a thousand streams and the default budget, that is three quarters of the share.
"""

MIN_WINDOW_BYTES = 32 * KIB
"""A smaller window would cost a round trip to the instance for every few results."""

FAST_BYTES, FAST_WITHIN_S = 256 * KIB, 2.0
"""A stream has a burst whenever it sends this much in this time, which the smallest window allows even on a distant
link. One result is at most one burst, however large it is.
"""

LEVEL_BURSTS = (1, 2, 4, 8, 16, 32)
"""The numbers of bursts at which a stream rises by a level. From the first level on, it is fast."""

FAST_WEIGHT = 4
"""If k streams have reached a level, it gives the window of 4k open ones. A level adds up to a tenth of the share."""

RESERVE_DIVISOR, FUNCTION_DIVISOR = 8, 32
"""A full share has a reserve of another eighth, for the functions that hold less than 1/32 of the share."""


class LiveShare:
    """One stream's part of the budget, which it returns at the end of the `with` block.

    It does nothing unless the stream turns out to be live. It then takes over from the request's `reservation`, and
    calls `on_start`, or fails the stream with `Overloaded` before its message is sent.
    """

    def __init__(
        self,
        budget: MemoryBudget,
        reservation: Reservation,
        runner: JobRunner,
        payload_bytes: int,
        on_start: Callable[[LiveShare], None] = lambda share: None,
    ) -> None:
        self.is_open = False
        self.window_bytes = 0
        self._budget = budget
        self._reservation = reservation
        self._runner = runner
        self._function = runner.route[-1]
        self._fixed_bytes = STREAM_BYTES + payload_bytes  # the job keeps its payload
        self._on_start = on_start
        self._held_bytes = 0
        self._unreported = self._unreported_bytes = 0
        self._report_at = self._report_at_bytes = 0
        self._next_report: asyncio.Handle | None = None
        self._is_from_reserve = False
        self._bursts = self._level = 0
        self._period_ends_s = 0.0
        self._period_bytes = 0

    @property
    def is_fast(self) -> bool:
        return self._level > 0

    def __enter__(self) -> Self:
        self._runner.when_live(self._start)
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self.is_open:
            self._budget.live_streams -= 1
            self._budget.fast_streams.subtract(range(1, self._level + 1))
            self._hold(-self._held_bytes)
        self.is_open = False
        if self._next_report is not None:
            self._next_report.cancel()
        # Break the reference cycles through the job, so that its payload and results are freed at once.
        self._runner.live_pacer = None
        self._runner.when_live(None)

    def on_received(self, results: tuple[bytes, ...]) -> None:
        self._hold(sum(map(len, results)))

    def on_sent(self, result: bytes) -> None:
        """Record that the reader's connection has taken a result, which makes room for more."""
        if not self.is_open:
            return
        size_bytes = len(result)
        self._hold(-size_bytes)
        self._unreported += 1
        self._unreported_bytes += size_bytes
        is_due = self._unreported >= self._report_at or self._unreported_bytes >= self._report_at_bytes
        if is_due and self._next_report is None:
            # A small window is often sent in one turn of the event loop, and then needs only one report.
            self._next_report = asyncio.get_running_loop().call_soon(self._report)

    def _report(self) -> None:
        self._measure_speed()
        self._resize_window()
        self._runner.report_live_read(self._unreported, self._unreported_bytes, self.window_bytes)
        self._unreported = self._unreported_bytes = 0
        self._next_report = None

    def _measure_speed(self) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._period_ends_s:
            self._period_ends_s, self._period_bytes = now_s + FAST_WITHIN_S, 0
        self._period_bytes += max(self._unreported_bytes, self._unreported * BYTES_PER_RESULT)
        if self._period_bytes < FAST_BYTES:
            return
        self._period_ends_s = now_s
        self._bursts += 1
        if self._bursts in LEVEL_BURSTS:
            self._level += 1
            self._budget.fast_streams[self._level] += 1

    def _start(self) -> None:
        budget = self._budget
        # If a deploy adds `live=True`, a stream can turn out to be live after its generator has started.
        self._is_from_reserve = self._is_share_full() and not self._runner.ledger.sent
        if self._is_from_reserve and not self._fits_reserve():
            self._runner.fail_source(_share_is_full(budget))
            return
        self.is_open = True
        budget.live_streams += 1
        self._hold(self._fixed_bytes)
        self._reservation.release()
        self._resize_window()
        self._runner.live_pacer = self
        self._on_start(self)

    def _is_share_full(self) -> bool:
        """Streams from the reserve do not count, so that they never cause the refusal of a stream that had room."""
        budget = self._budget
        return budget.live_bytes - budget.reserve_bytes.total() >= budget.live_limit_bytes

    def _fits_reserve(self) -> bool:
        budget = self._budget
        function_limit_bytes = budget.live_limit_bytes // FUNCTION_DIVISOR
        if budget.function_bytes[self._function] + self._fixed_bytes > function_limit_bytes:
            return False
        # One large result can exceed the whole reserve. That must shut out only its own function.
        used_bytes = sum(min(size_bytes, function_limit_bytes) for size_bytes in budget.reserve_bytes.values())
        return used_bytes + self._fixed_bytes <= budget.live_limit_bytes // RESERVE_DIVISOR

    def _hold(self, change_bytes: int) -> None:
        self._held_bytes += change_bytes
        self._budget.function_bytes[self._function] += change_bytes
        if self._is_from_reserve:
            self._budget.reserve_bytes[self._function] += change_bytes
        self._budget.hold_live(change_bytes)

    def _resize_window(self) -> None:
        streams = self._budget.live_streams
        if self.is_fast:
            streams = min(streams, FAST_WEIGHT * self._budget.fast_streams[self._level])
        fair_bytes = self._budget.live_limit_bytes // (WINDOW_DIVISOR * streams)
        if self._is_from_reserve and self._is_share_full():
            fair_bytes //= RESERVE_DIVISOR
        self.window_bytes = min(max(fair_bytes, MIN_WINDOW_BYTES), MAX_WINDOW_BYTES)
        # A report is due after a quarter of the window, so the generator never waits for a reader that has caught up.
        results, size_bytes = first_window(self.window_bytes)
        self._report_at, self._report_at_bytes = results // 4, size_bytes // 4


def _share_is_full(budget: MemoryBudget) -> Overloaded:
    return Overloaded(
        f"the gateway's {budget.live_limit_bytes // MIB} MiB for live streams are in use by {budget.live_streams} of "
        "them, whose readers may have paused: retry later, or raise its --buffer-memory"
    )

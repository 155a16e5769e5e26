"""The instance's end of one live stream: it numbers the results, and keeps each until the client has it."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from itertools import accumulate
from typing import NamedTuple, Sequence

from palm.core.control import LiveReport, LiveResults
from palm.core.identity import JobId
from palm.core.live.limits import MAX_FRAME_BYTES, MAX_FRAME_RESULTS, first_window


class _Frame(NamedTuple):
    first: int
    results: tuple[bytes, ...]
    size_bytes: int


class LiveSender:
    """Divides a generator's results into frames, and sends a frame again if the client reports it as missing.

    No timer causes a resend, because on a slow link that would add to the queue. The sender instead sends a `probe`,
    which arrives behind all earlier frames, so the client can tell whether any of them was lost.
    """

    def __init__(self, job: JobId, limit_bytes: int) -> None:
        self.job = job
        self.max_results, self.max_bytes = first_window(limit_bytes)
        """The generator must wait once its results, counted from the first, reach either of these."""
        self.in_transit_bytes = 0
        """The size of the results that were sent, and that the client has not confirmed."""
        self._unsent: deque[_Frame] = deque()
        self._in_transit: deque[_Frame] = deque()
        self._added = 0
        self._sent = 0
        self._resends = 0

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    @property
    def is_confirmed(self) -> bool:
        """Whether the client has every result so far."""
        return not (self._unsent or self._in_transit)

    def add(self, results: Sequence[bytes]) -> None:
        offsets = list(accumulate(map(len, results), initial=0))
        start = 0
        while start < len(results):
            stop = bisect_right(offsets, offsets[start] + MAX_FRAME_BYTES) - 1
            stop = min(max(stop, start + 1), start + MAX_FRAME_RESULTS)
            self._unsent.append(_Frame(self._added + start, tuple(results[start:stop]), offsets[stop] - offsets[start]))
            start = stop
        self._added += len(results)

    def send_next(self) -> LiveResults:
        """Return the oldest frame that has not been sent. There must be one."""
        frame = self._unsent.popleft()
        self._in_transit.append(frame)
        self.in_transit_bytes += frame.size_bytes
        self._sent += len(frame.results)
        return self._message(frame.first, frame.results, False)

    def probe(self) -> LiveResults:
        """Return a frame without results, which tells the client how many were sent and asks for a report."""
        return self._message(self._sent, (), True)

    def on_report(self, report: LiveReport) -> list[LiveResults]:
        """Forget the results that the client has, adopt its limits, and return the frames to send in reply."""
        self.max_results = max(self.max_results, report.max_results)
        self.max_bytes = max(self.max_bytes, report.max_bytes)
        while self._in_transit and self._in_transit[0].first < report.received:
            self.in_transit_bytes -= self._in_transit.popleft().size_bytes

        missing = [frame for frame in self._in_transit if frame.first < report.gap_end] if report.gap_end else []
        # A report with a lower count was written before the latest resend could arrive.
        if missing and report.resends == self._resends:
            self._resends += 1
            return [self._message(frame.first, frame.results, frame is missing[-1]) for frame in missing]
        return [self.probe()] if report.wants_reply else []

    def _message(self, first: int, results: tuple[bytes, ...], wants_report: bool) -> LiveResults:
        _, incarnation, number = self.job
        return LiveResults(incarnation, number, first, results, self._resends, self.max_results, wants_report)

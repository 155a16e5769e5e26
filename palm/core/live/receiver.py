"""The client's end of one live stream: it puts the results in order, and tells the instance how many more may come.

Frames can be lost, repeated or reordered, and a live generator never runs again, so gaps must be reported. The window
keeps a slow reader from filling the client's memory.
"""

from __future__ import annotations

from palm.core.control import LiveReport, LiveResults
from palm.core.identity import JobId
from palm.core.live.limits import (
    FIRST_WINDOW_BYTES,
    FIRST_WINDOW_RESULTS,
    MAX_WINDOW_BYTES,
    MAX_WINDOW_RESULTS,
    first_window,
    limited_window,
)

GROWTH = 3
"""The window grows by this multiple of what is read, so that it can reach its maximum within one round trip."""


class LiveReceiver:
    """Passes on each result once and in order, and keeps the window of unread results.

    Every number in a report counts from the start of the stream, so a lost, repeated or late report does no harm.
    """

    def __init__(self, job: JobId, limit_bytes: int) -> None:
        self._job = job
        self._received = self._received_bytes = 0
        self._read = self._read_bytes = 0
        self._window, self._window_bytes = FIRST_WINDOW_RESULTS, FIRST_WINDOW_BYTES
        self._ahead: dict[int, tuple[bytes, ...]] = {}
        """The frames that have arrived before an earlier one, by the index of their first result."""
        self._sent = 0
        """The number of results that the instance is known to have sent."""
        self._resends = 0
        self._max_results, self._max_bytes = first_window(limit_bytes)
        """The limits that the instance has been given. They never fall, even if the window shrinks."""
        self._confirmed_limit = self._max_results

    @property
    def has_gap(self) -> bool:
        return self._sent > self._received

    @property
    def is_confirmed(self) -> bool:
        """Whether the instance is known to have the latest limits. Without them, its generator might wait forever."""
        return self._confirmed_limit >= self._max_results

    def on_frame(self, frame: LiveResults) -> list[tuple[bytes, ...]]:
        """Return the results that are now next in order, in the groups in which they were sent."""
        self._resends = max(self._resends, frame.resends)
        self._confirmed_limit = max(self._confirmed_limit, frame.max_results)
        self._max_results = max(self._max_results, frame.max_results)  # a first limit is only a request
        self._sent = max(self._sent, frame.first + len(frame.results))
        if frame.results and self._received <= frame.first < self._max_results:
            self._ahead[frame.first] = frame.results
        groups = []
        while results := self._ahead.pop(self._received, None):
            groups.append(results)
            self._received += len(results)
            self._received_bytes += sum(map(len, results))
        return groups

    def on_read(self, count: int, size_bytes: int, limit_bytes: int) -> None:
        """Record that the reader has read more results, and open a window of at most `limit_bytes`, unless that is 0.

        If few are left, the reader is waiting for the network or the generator, and a larger window may help. A slower
        reader would only have more results in memory.
        """
        self._read += count
        self._read_bytes += size_bytes
        has_few_results = self._received - self._read <= self._window // 2
        has_few_bytes = self._received_bytes - self._read_bytes <= self._window_bytes // 2
        if has_few_results and has_few_bytes:
            self._window = min(self._window + GROWTH * count, MAX_WINDOW_RESULTS)
            self._window_bytes = min(self._window_bytes + GROWTH * size_bytes, MAX_WINDOW_BYTES)

        window, window_bytes = limited_window(self._window, self._window_bytes, limit_bytes)
        if self._read_bytes + window_bytes > self._max_bytes:
            self._max_bytes = self._read_bytes + window_bytes
            self._max_results += 1  # frames echo only this limit, so it must show whether the new one has arrived
        self._max_results = max(self._max_results, self._read + window)

    def report(self, *, wants_reply: bool = False) -> LiveReport:
        _, incarnation, number = self._job
        return LiveReport(
            incarnation,
            number,
            received=self._received,
            gap_end=min(self._ahead, default=self._sent) if self.has_gap else 0,
            resends=self._resends,
            max_results=self._max_results,
            max_bytes=self._max_bytes,
            wants_reply=wants_reply,
        )

"""Reads a job's payloads from a list. Reading a list never blocks, so thousands of such jobs can run without a thread
each.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate, islice
from typing import Callable, Iterator

from palm.runtime.client.world import Offer


class ListFeed:
    """Supplies a job's payloads from memory, without a reader thread. `call_soon` schedules a callback on the I/O
    thread."""

    def __init__(
        self,
        payloads: Iterator[bytes],
        offer: Offer,
        on_end: Callable[[BaseException | None], None],
        call_soon: Callable[[Callable[[], None]], object],
    ) -> None:
        self._payloads = payloads
        self._offer = offer
        self._on_end = on_end
        self._call_soon = call_soon
        self._demanded = 0
        self._until_bytes = self._offered_bytes = 0
        self._unsent: list[bytes] = []
        """Payloads that have been read from the list but not yet offered to the engine."""
        self._error: BaseException | None = None
        self._has_ended = False

    def demand(self, count: int, until_bytes: int) -> None:
        if not self._demanded:
            self._call_soon(self._read)
        self._demanded += count
        self._until_bytes = until_bytes

    def stop(self) -> None:
        self._has_ended = True

    def _read(self) -> None:
        count, self._demanded = self._demanded, 0
        if self._has_ended:
            return
        payloads = self._unsent
        try:
            payloads.extend(islice(self._payloads, max(0, count - len(payloads))))
        except Exception as error:  # an invalid payload is re-raised to the user, like any error from a source
            self._error = error
        is_exhausted = len(payloads) < count
        batch = self._within_byte_limit(payloads[:count])
        self._unsent = payloads[len(batch) :]
        if batch:
            self._offer(batch, 0 if is_exhausted and not self._unsent else count - len(batch))
        if is_exhausted and not self._unsent:
            self._has_ended = True
            self._on_end(self._error)

    def _within_byte_limit(self, payloads: list[bytes]) -> list[bytes]:
        free_bytes = self._until_bytes - self._offered_bytes
        size = sum(map(len, payloads))
        if size > free_bytes:
            cumulative_sizes = list(accumulate(map(len, payloads)))
            payloads = payloads[: bisect_left(cumulative_sizes, free_bytes) + 1]
            size = cumulative_sizes[len(payloads) - 1]
        self._offered_bytes += size
        return payloads

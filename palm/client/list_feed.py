"""Reads a job's payloads from a list. Reading a list never blocks, so thousands of such jobs can run without a thread
each.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate, islice
from typing import Callable, Iterator

from palm.runtime.client.world import Offer


class ListFeed:
    """Supplies a job's payloads from memory, without a reader thread. `soon` schedules a callback on the I/O thread."""

    def __init__(
        self,
        payloads: Iterator[bytes],
        offer: Offer,
        ended: Callable[[BaseException | None], None],
        soon: Callable[[Callable[[], None]], object],
    ) -> None:
        self._payloads = payloads
        self._offer = offer
        self._ended = ended
        self._soon = soon
        self._demanded = 0
        self._until_bytes = self._offered_bytes = 0
        self._pulled: list[bytes] = []
        """Payloads that have been read from the list but not yet offered to the engine."""
        self._error: BaseException | None = None
        self._is_over = False

    def demand(self, count: int, until_bytes: int) -> None:
        if not self._demanded:
            self._soon(self._read)
        self._demanded += count
        self._until_bytes = until_bytes

    def stop(self) -> None:
        self._is_over = True

    def _read(self) -> None:
        count, self._demanded = self._demanded, 0
        if self._is_over:
            return
        payloads = self._pulled
        try:
            payloads.extend(islice(self._payloads, max(0, count - len(payloads))))
        except Exception as wrong:  # an invalid payload is re-raised to the user, like any error from a source
            self._error = wrong
        has_all = len(payloads) < count
        fitting = self._fitting(payloads[:count])
        self._pulled = payloads[len(fitting) :]
        if fitting:
            self._offer(fitting, 0 if has_all and not self._pulled else count - len(fitting))
        if has_all and not self._pulled:
            self._is_over = True
            self._ended(self._error)

    def _fitting(self, payloads: list[bytes]) -> list[bytes]:
        room = self._until_bytes - self._offered_bytes
        size = sum(map(len, payloads))
        if size > room:
            sums = list(accumulate(map(len, payloads)))
            payloads = payloads[: bisect_left(sums, room) + 1]
            size = sums[len(payloads) - 1]
        self._offered_bytes += size
        return payloads

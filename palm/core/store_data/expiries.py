"""The times at which a store's keys and sessions (groups of keys with a common prefix) expire."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heapify, heappop, heappush

from palm.core.store_data.protocol import Op, StoreRequest, Ttl
from palm.core.store_data.rows import ExpiryRow


class Expiries:
    """The expiry times of keys and key prefixes, kept in a heap so that the earliest can be found quickly."""

    def __init__(self) -> None:
        self._rows: dict[tuple[str, bool], ExpiryRow] = {}
        self._heap: list[ExpiryRow] = []
        """A heap of the expiry rows, ordered by time. A row that has been replaced is removed lazily, when it reaches
        the top of the heap.
        """

    def rows(self) -> Iterable[ExpiryRow]:
        return self._rows.values()

    def changes(self, request: StoreRequest, key: str, *, is_new_value: bool) -> list[ExpiryRow]:
        """Return the changes to expiry times that result from a write to `key`.

        `is_new_value` is true if the write creates the key or replaces its value. Deleting all keys with a prefix
        leaves the expiry times of the individual keys in place. A leftover expiry time is harmless, because creating
        the key again replaces or clears its expiry time.
        """
        ttl, is_prefix = request.ttl or Ttl(), request.op == Op.DROP
        rows = []
        if is_new_value and ttl.key_ms:
            rows.append(ExpiryRow(ttl.start_ms + ttl.key_ms, key, False))
        elif (is_new_value or request.op in (Op.DELETE, Op.DROP)) and (key, is_prefix) in self._rows:
            rows.append(ExpiryRow(0, key, is_prefix))
        if ttl.session_ms:
            rows.append(ExpiryRow(ttl.start_ms + ttl.session_ms, ttl.session, True))
        return rows

    def put(self, row: ExpiryRow) -> ExpiryRow:
        """Store the given row, and return the previous row that was overwritten."""
        before = self._rows.pop((row.key, row.is_prefix), None)
        if row.at_ms:
            self._rows[row.key, row.is_prefix] = row
            heappush(self._heap, row)
        if len(self._heap) > 2 * len(self._rows):
            self._heap = list(self._rows.values())
            heapify(self._heap)
        return before or row._replace(at_ms=0)

    def next_expired(self, now_ms: int) -> ExpiryRow | None:
        """Return the row with the earliest expiry time if that time has been reached, or else None."""
        while self._heap and (row := self._heap[0]).at_ms <= now_ms:
            if self._rows.get((row.key, row.is_prefix)) == row:
                return row
            heappop(self._heap)
        return None

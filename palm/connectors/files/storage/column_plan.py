"""Predicts which bytes of a columnar file its reader will want next. It performs no I/O.

A reader of Parquet takes about a megabyte from each column of a row group in turn, so reading ahead from its position
does not help. The plan divides each column into stripes, and orders them by the first row that needs them, as if all
rows had one size. A wrong prediction costs only a request.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from dataclasses import dataclass
from typing import Iterator, NamedTuple, Sequence

from palm.connectors.files.storage.block_cache import BLOCK_BYTES, MIN_BLOCK_COST_BYTES

STRIPE_BYTES = 1 << 20


class Span(NamedTuple):
    start: int
    stop: int


@dataclass(slots=True)
class ColumnChunk:
    """The bytes of one column in one row group.

    Attributes:
        dictionary_bytes: The size of the dictionary at its start, which even the first row needs.
        read_to: The offset up to which the reader has had it.
    """

    start: int
    stop: int
    rows: range
    dictionary_bytes: int = 0
    read_to: int = 0

    def row_at(self, offset: int) -> int:
        values_start = self.start + self.dictionary_bytes
        if offset <= values_start:
            return self.rows.start
        return self.rows.start + len(self.rows) * (offset - values_start) // (self.stop - values_start)

    def blocks(self, start: int, stop: int) -> Iterator[Span]:
        """Yield the blocks that cover some of its bytes. They have no byte of another column."""
        first = start - (start - self.start) % BLOCK_BYTES
        for offset in range(first, min(stop, self.stop), BLOCK_BYTES):
            yield Span(offset, min(offset + BLOCK_BYTES, self.stop))


class _Stripe(NamedTuple):
    row: int
    start: int
    chunk: ColumnChunk

    def unread_blocks(self) -> list[Span]:
        start = max(self.start, self.chunk.read_to)
        stop = min(self.start + STRIPE_BYTES, self.chunk.stop)
        return list(self.chunk.blocks(start, stop)) if start < stop else []


class ColumnPlan:
    """The plan for reading `chunks` up to the row `stop_row`."""

    def __init__(self, chunks: Sequence[ColumnChunk], stop_row: int) -> None:
        self._chunks = sorted(chunks, key=lambda chunk: chunk.start)
        stripes = [
            _Stripe(chunk.row_at(start), start, chunk)
            for chunk in self._chunks
            for start in range(chunk.start, chunk.stop, STRIPE_BYTES)
        ]
        stripes.sort(key=lambda stripe: stripe.row)
        self._waiting = deque(stripe for stripe in stripes if stripe.row < stop_row)
        self._taken: list[_Stripe] = []

    def chunk_at(self, offset: int) -> ColumnChunk | None:
        index = bisect_right(self._chunks, offset, key=lambda chunk: chunk.start) - 1
        if index < 0 or offset >= self._chunks[index].stop:
            return None
        return self._chunks[index]

    def unread_blocks(self) -> list[Span]:
        """Return the blocks that `take` has returned, and that the reader has yet to get."""
        self._taken = [stripe for stripe in self._taken if stripe.unread_blocks()]
        return [block for stripe in self._taken for block in stripe.unread_blocks()]

    def expect_jump_to(self, row: int) -> None:
        """Expect the reader to take one column after another up to this row, as it does if their pages are large."""
        due = []
        while self._waiting and self._waiting[0].row <= row:
            due.append(self._waiting.popleft())
        self._waiting.extendleft(sorted(due, key=lambda stripe: stripe.start, reverse=True))

    def take(self, last_row: float, max_bytes: int) -> list[Span]:
        """Return the next blocks that the rows up to `last_row` need.

        Each is returned only once, so that readers which evict each other's blocks do not fetch them again and again.
        """
        taken: list[Span] = []
        while self._waiting and self._waiting[0].row <= last_row:
            blocks = self._waiting[0].unread_blocks()
            max_bytes -= cost_of(blocks)
            if max_bytes < 0:
                break
            taken += blocks
            self._taken.append(self._waiting.popleft())
        return taken


def cost_of(blocks: Sequence[Span]) -> int:
    """Return the bytes that these blocks take in a cache."""
    return sum(max(block.stop - block.start, MIN_BLOCK_COST_BYTES) for block in blocks)

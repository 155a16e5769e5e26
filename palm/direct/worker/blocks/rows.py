"""The readable rows of a block, as messages of the worker's own instance with the ids and records that they have in
their job.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Any, Iterator, Mapping, NamedTuple, Sequence

from msgspec.structs import replace

from palm.core.message import Batch, Header
from palm.named_jobs.blocks.messages import NewBlock
from palm.named_jobs.blocks.raw_rows import NO_LAYOUT, RawRows
from palm.named_jobs.stored_inputs import parse_rows
from palm.wire.metadata import encode_metadata
from palm.wire.source_record import NO_RECORD, encode_record

PIECE_ROWS = 1024
"""About how many rows of CSV are parsed at once. Their objects are then still in the CPU's cache when they run, whereas
the rest of a parsed block would leave it while other blocks have their turns.
"""


class Piece(NamedTuple):
    """Rows of a block that are parsed together. `first` is the sequence number of the first."""

    first: int
    content: NewBlock

    @property
    def sequences(self) -> Sequence[int]:
        return self.content.sequences or range(self.first, self.first + len(self.content.rows))

    def divide(self) -> list[Piece]:
        """Return pieces of about equal length, or only this one unless it has many lines of CSV."""
        rows = self.content.rows
        if not isinstance(rows, RawRows) or rows.layout == NO_LAYOUT or self.content.sequences:
            return [self]
        size = len(rows.text) // max(1, round(rows.count / PIECE_ROWS))
        pieces, start, lines = [], 0, 0
        while start < len(rows.text):
            stop = rows.text.find(b"\n", start + size) + 1 or len(rows.text)
            text = rows.text[start:stop]
            count = len(text) - len(text.replace(b"\n", b""))  # which is three times as fast as `bytes.count`
            part = RawRows(rows.layout, rows.line + lines, count, text)
            pieces.append(Piece(self.first + lines, replace(self.content, rows=part)))
            start, lines = stop, lines + count
        return pieces


class BlockRows(Mapping[int, bytes]):
    """Parses a piece. As a mapping, it encodes the metadata of a row on demand, because few functions look at it.

    Attributes:
        sequences: The sequence number of each row in its job.
        payloads: The payload of each row.
        unreadable: The reason for each row that is left out, by its sequence number.
    """

    def __init__(self, piece: Piece) -> None:
        block = piece.content
        payloads, reasons = parse_rows(block.rows) if isinstance(block.rows, RawRows) else (block.rows, {})
        self.sequences = piece.sequences
        self.payloads = payloads
        self.unreadable = {self.sequences[index]: reason for index, reason in reasons.items()}
        if reasons:
            self.payloads = [payload for index, payload in enumerate(payloads) if index not in reasons]
            self.sequences = [sequence for sequence in self.sequences if sequence not in self.unreadable]
        self._prefix = block.prefix
        self._records = block.records
        self._record_starts = list(block.records)
        self._encoded: dict[int, bytes] = {}

    def batch(self, header: Header, indexes: range, *, tries: int = 0, as_json: bool = True) -> Batch:
        """Return some of the rows as messages. Without `as_json`, they may be held by column."""
        part = slice(indexes.start, indexes.stop)
        payloads: Any = self.payloads if len(indexes) == len(self) else self.payloads[part]
        payloads = list(payloads) if as_json else payloads
        return Batch(header, 0, self.sequences[part], payloads, tries=tries, metadata=self)

    def __getitem__(self, sequence: int) -> bytes:
        run = bisect_right(self._record_starts, sequence)
        if run not in self._encoded:  # consecutive lines share their metadata
            start = self._record_starts[run - 1] if run else sequence
            record = encode_record(self._records.get(start, NO_RECORD), start)
            self._encoded[run] = encode_metadata(id=self._prefix, id_offset=0, record=record)
        return self._encoded[run]

    def __iter__(self) -> Iterator[int]:
        return iter(self.sequences)

    def __len__(self) -> int:
        return len(self.sequences)

"""Cuts a range of a file into pieces, so that workers can share it, or to find the row that crashes them.

A piece must begin where the file's reader would begin a record. A quick scan finds such places in well-formed text.
Wherever it is unsure, as after a stray quote mark, the reader itself finds them. Nothing is ever guessed.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import pairwise
from math import ceil, inf

from msgspec.structs import replace

from palm.connectors.files.formats.parquet import ParquetRows
from palm.connectors.files.source.file_source import BATCH_BYTES
from palm.direct.splits import FileRange, InputSplit, Position
from palm.direct.worker import scanning
from palm.direct.worker.ranges import RangeReader

NARROWING_PIECES = 64
"""The number of pieces of a split that has crashed a worker. It is large because each round costs another crash."""

BLOCKS_PER_PIECE = 16
"""The precision with which the reader finds the end of a piece."""


def cut(source: RangeReader, piece_bytes: int, max_pieces: int) -> list[InputSplit]:
    """Return up to `max_pieces` pieces of at most about `piece_bytes`, and the rest of the range."""
    whole = source.range
    count = ceil(whole.size_bytes / piece_bytes)
    cuts = min(count - 1, max_pieces)
    offsets = [whole.start.offset + whole.size_bytes * number // count for number in range(1, cuts + 1)]
    starts = _find_quickly(source, offsets, piece_bytes)
    if not starts and count > max_pieces:
        starts = _read_through(source, max_pieces, max_pieces * piece_bytes, piece_bytes)
    elif not starts:
        starts = _read_through(source, count, inf, piece_bytes)
    return [InputSplit([piece]) for piece in _pieces(source, starts)]


def narrow(source: RangeReader) -> list[InputSplit]:
    """Return the pieces of a range that may have crashed a worker."""
    pieces = _pieces(source, _read_through(source, NARROWING_PIECES, inf, source.range.size_bytes))
    splits = []
    for piece in pieces:
        is_single = len(pieces) == 1 or piece.stop_line == piece.start.line + 1
        splits.append(InputSplit([piece], is_suspect=True, is_single=is_single))
    return splits


def _pieces(source: RangeReader, starts: list[Position]) -> list[FileRange]:
    whole = source.range
    first = replace(whole.start, mark=source.stored_mark(None)) if whole.is_whole_file else whole.start
    distinct_starts = {start.line: start for start in starts}.values()
    bounds = [first, *distinct_starts]
    pieces = []
    for start, stop in pairwise(bounds):
        pieces.append(replace(whole, start=start, stop_line=stop.line, stop_offset=stop.offset))
    pieces.append(replace(whole, start=bounds[-1]))
    return pieces


def _find_quickly(source: RangeReader, offsets: list[int], piece_bytes: int) -> list[Position]:
    """Return the start of a message near each offset, for as many as can be found without parsing the rows."""
    if isinstance(source.reader, ParquetRows) and source.has_new_chunks:
        return _chunks_at(source, source.reader, offsets)
    if source.chunk_rows:  # only the reader knows where a chunk ends
        return []
    if isinstance(source.reader, ParquetRows):
        return _rows_at(source.range, source.reader, offsets)
    if piece_bytes < 4 * scanning.SCAN_BYTES:  # a scan would be too coarse
        return []
    return scanning.scan(source, offsets)


def _read_through(source: RangeReader, count: int, max_bytes: float, piece_bytes: int) -> list[Position]:
    """Divide the first `max_bytes` into `count` pieces of equally many lines. Returns where the later pieces and the
    rest begin.
    """
    whole = source.range
    block_starts: list[Position] = []
    rest_start = None
    last_line = 0
    messages = 0
    for rows in source.blocks(max_bytes=min(BATCH_BYTES, piece_bytes // BLOCKS_PER_PIECE + 1)):
        position = rows.position_of(0)
        if block_starts and position.offset - whole.start.offset >= max_bytes:
            rest_start = position
            break
        block_starts.append(position)
        last_line = rows.lines[-1]
        messages += len(set(rows.lines))

    if rest_start is None:  # the last message is larger than a piece
        count = max(count, 2)
    count = min(count, messages)
    stop_offset = whole.stop_offset if rest_start is None else rest_start.offset
    starts = []
    for number in range(1, count):
        first_line = block_starts[0].line
        line = first_line + (last_line + 1 - first_line) * number // count
        block_start = block_starts[bisect_right(block_starts, line, key=lambda start: start.line) - 1]
        offset = whole.start.offset + (stop_offset - whole.start.offset) * number // count
        starts.append(Position(line, block_start.mark, offset))
    if rest_start is not None:
        starts.append(rest_start)
    return starts


def _chunks_at(source: RangeReader, reader: ParquetRows, offsets: list[int]) -> list[Position]:
    """Return a row near each offset. A chunk of a Parquet file begins after each multiple of the chunk size."""
    assert source.chunk_rows, "the file is read in chunks"
    whole = source.range
    stop_line = whole.stop_line or reader.row_count + 1
    starts = []
    for position in _rows_at(whole, reader, offsets):
        rows_before = round((position.line - 1) / source.chunk_rows) * source.chunk_rows
        if max(1, whole.start.line) < rows_before + 1 < stop_line:
            starts.append(Position(rows_before + 1, source.stored_mark(rows_before), position.offset))
    return starts


def _rows_at(whole: FileRange, reader: ParquetRows, offsets: list[int]) -> list[Position]:
    """Return a row near each offset.

    Any row of a Parquet file can begin a piece, but its reader must download and decode the row group up to there. A
    range is therefore cut between row groups, unless that would leave a piece of twice its intended size.
    """
    first_line = max(1, whole.start.line)
    stop_line = whole.stop_line or reader.row_count + 1
    rows = stop_line - first_line
    if not offsets or rows < 2:
        return []
    piece_rows = rows * (offsets[0] - whole.start.offset) // whole.size_bytes
    group_lines = [row + 1 for row in reader.row_group_starts() if first_line < row + 1 < stop_line]
    starts = []
    for offset in offsets:
        line = first_line + rows * (offset - whole.start.offset) // whole.size_bytes
        distances = {abs(group_line - line): group_line for group_line in group_lines}
        if distances and min(distances) <= piece_rows / 2:
            line = distances[min(distances)]
            offset = whole.start.offset + whole.size_bytes * (line - first_line) // rows
        if line > first_line:
            starts.append(Position(line, line - 1, offset))
    return starts

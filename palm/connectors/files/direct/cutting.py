"""Cuts a range of a file into pieces, so that workers can share it, or to find the row that crashes them.

A piece must begin where the file's reader would begin a record. A quick scan finds such places in well-formed text.
Wherever it is unsure, as after a stray quote mark, the reader itself finds them. Nothing is ever guessed.
"""

from __future__ import annotations

import codecs
import re
from bisect import bisect_right
from itertools import pairwise
from math import ceil, inf
from typing import Any

from msgspec.structs import replace

from palm.connectors.files.csv_rows import CsvRows
from palm.connectors.files.direct.ranges import RangeReader
from palm.connectors.files.direct.splits import FileRange, Position, Split
from palm.connectors.files.parquet import ParquetRows

SCAN_BYTES = 1 << 18
"""How much is scanned at once. It is also the precision of the scan, and the longest record that it can pass."""

NARROWING_PIECES = 64
"""The number of pieces of a split that has crashed a worker. It is large because each round costs another crash."""

_ASCII_COMPATIBLE = re.compile(r"utf-8|ascii|iso8859-\d+|cp125\d")
"""Matches the encodings without a state, in which an ASCII byte is never part of another character."""

_LONE_RETURN = re.compile(rb"\r(?!\n)")


def cut(source: RangeReader, piece_bytes: int, max_pieces: int) -> list[Split]:
    """Return up to `max_pieces` pieces of at most about `piece_bytes`, and the rest of the range."""
    one, reader = source.range, source.reader
    count = ceil(one.size_bytes / piece_bytes)
    targets = [one.start.offset + one.size_bytes * number // count for number in range(1, min(count, max_pieces + 1))]
    starts = []
    if not source.options.chunk and piece_bytes >= 4 * SCAN_BYTES:  # only the reader knows where a chunk ends
        starts = _rows_at(one, reader.row_count, targets) if isinstance(reader, ParquetRows) else _scan(source, targets)
    if not starts:
        starts = _read_through(source, min(count, max_pieces), max_pieces * piece_bytes if count > max_pieces else inf)
    return [Split([piece]) for piece in _pieces(one, starts)]


def narrow(source: RangeReader) -> list[Split]:
    """Return the pieces of a range that may have crashed a worker."""
    pieces = _pieces(source.range, _read_through(source, NARROWING_PIECES, inf))
    return [
        Split([piece], is_suspect=True, is_single=len(pieces) == 1 or piece.stop_line == piece.start.line + 1)
        for piece in pieces
    ]


def _pieces(one: FileRange, starts: list[Position]) -> list[FileRange]:
    bounds = [one.start, *{start.line: start for start in starts}.values()]
    pieces = [
        replace(one, start=start, stop_line=stop.line, stop_offset=stop.offset) for start, stop in pairwise(bounds)
    ]
    return [*pieces, replace(one, start=bounds[-1])]


def _read_through(source: RangeReader, count: int, max_bytes: float) -> list[Position]:
    """Divide the first `max_bytes` into `count` pieces of equally many lines. Returns where the later pieces and the
    rest begin.
    """
    one, anchors, rest = source.range, list[Position](), []
    last_line = messages = 0
    for rows in source.blocks():
        position = rows.position_of(0)
        if anchors and position.offset - one.start.offset >= max_bytes:
            rest = [position]
            break
        anchors.append(position)
        last_line, messages = rows.lines[-1], messages + len(set(rows.lines))
    count, starts = min(count, messages), []
    size_bytes = (rest[0].offset if rest else one.stop_offset) - one.start.offset
    for number in range(1, count):
        line = anchors[0].line + (last_line + 1 - anchors[0].line) * number // count
        anchor = anchors[bisect_right(anchors, line, key=lambda anchor: anchor.line) - 1]
        starts.append(Position(line, anchor.mark, one.start.offset + size_bytes * number // count))
    return starts + rest


def _rows_at(one: FileRange, row_count: int, targets: list[int]) -> list[Position]:
    """Return a row for each offset. Any row of a Parquet file can begin a piece."""
    first = max(1, one.start.line)
    rows = (one.stop_line or row_count + 1) - first
    lines = {first + rows * (offset - one.start.offset) // one.size_bytes: offset for offset in targets}
    return [Position(line, line - 1, offset) for line, offset in lines.items() if line > first]


def _scan(source: RangeReader, targets: list[int]) -> list[Position]:
    """Return the first start of a record after each offset, for as far as the text is certainly well-formed."""
    one = source.range
    reader: Any = source.reader  # all other readers of text have a `TextFile` too
    delimiter = reader.delimiter if isinstance(reader, CsvRows) else ""
    mark = reader.tell()
    is_plain = _ASCII_COMPATIBLE.fullmatch(codecs.lookup(reader.text.encoding).name) and delimiter.isascii()
    if not (is_plain and mark) or (offset := int(mark[1], 16)) >= 2**64:  # such an offset has the decoder's state
        return []
    lines, starts = mark[0], list[Position]()
    with source.location.open_for_reading(one.file) as file:
        file.seek(offset)
        block = b""
        while len(starts) < len(targets):
            block += file.read(SCAN_BYTES - len(block))
            end = _end_of_records(block, delimiter) if delimiter and b'"' in block else block.rfind(b"\n") + 1
            has_lone_return = b"\r" in block and _LONE_RETURN.search(block, 0, end)  # which may end a line
            lines, offset, block = lines + block.count(b"\n", 0, end), offset + end, block[end:]
            if not end or has_lone_return or offset >= one.stop_offset or lines + 1 >= (one.stop_line or inf):
                break
            if offset >= targets[len(starts)] and lines >= one.start.line:
                starts.append(Position(lines + 1, [lines, hex(offset)], offset))
    return starts


def _end_of_records(block: bytes, delimiter: str) -> int:
    """Return the length of the whole CSV records at the start of a block that have quote marks only around cells."""
    pieces = block.split(b'"')
    unquoted = b'"'.join(pieces[::2])  # a single quote mark stands for each quoted text
    edge = re.escape(delimiter.encode())
    stray = re.search(rb'"(?:(?<=[^%b\n"]")|[^%b\r\n"])' % (edge, edge), unquoted)
    end = unquoted.rfind(b"\n", 0, stray.start() if stray else None) + 1
    # Count back from the end of the block, because that part is usually short.
    quoted_after = unquoted.count(b'"', end) + (len(pieces) % 2 == 0)
    quoted = pieces[1::2]
    rest = quoted[len(quoted) - quoted_after :]
    return len(block) - (len(unquoted) - end) - sum(map(len, rest)) - len(rest)

"""Finds the starts of records in a text file by its line breaks and quote marks, which is much faster than parsing."""

from __future__ import annotations

import codecs
import re
from typing import Any

from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.formats.text import byte_offset_of, mark_at
from palm.direct.splits import Position
from palm.direct.worker.ranges import RangeReader

SCAN_BYTES = 1 << 18
"""How much is scanned at once. It is also the precision of the scan, and the longest record that it can pass."""

_ASCII_COMPATIBLE = re.compile(r"utf-8|ascii|iso8859-\d+|cp125\d")
"""Matches the encodings without a state, in which an ASCII byte is never part of another character."""

_LONE_RETURN = re.compile(rb"\r(?!\n)")


def scan(source: RangeReader, targets: list[int]) -> list[Position]:
    """Return the first start of a record after each offset, for as far as the text is certainly well-formed."""
    whole = source.range
    reader: Any = source.reader  # all readers of text have a `TextFile`
    delimiter = reader.delimiter if isinstance(reader, CsvRows) else ""
    mark = reader.tell()
    if not mark or not delimiter.isascii():
        return []
    if not _ASCII_COMPATIBLE.fullmatch(codecs.lookup(reader.text.encoding).name):
        return []
    lines = mark[0]
    offset = byte_offset_of(mark)
    if mark != mark_at(lines, offset):  # the decoder has a state there
        return []

    starts: list[Position] = []
    with source.location.open_for_reading(whole.file) as file:
        file.seek(offset)
        block = b""
        while len(starts) < len(targets):
            block += file.read(SCAN_BYTES - len(block))
            length = _length_of_records(block, delimiter)
            if not length:
                break
            lines += block.count(b"\n", 0, length)
            offset += length
            block = block[length:]
            is_past_last_line = whole.stop_line is not None and lines + 1 >= whole.stop_line
            if offset >= whole.stop_offset or is_past_last_line:
                break
            if offset >= targets[len(starts)] and lines >= whole.start.line:
                starts.append(Position(lines + 1, mark_at(lines, offset), offset))
    return starts


def _length_of_records(block: bytes, delimiter: str) -> int:
    """Return the length of the whole records at the start of a block, or 0 if their lines cannot be counted."""
    if delimiter and b'"' in block:
        length = _length_of_quoted_records(block, delimiter)
    else:
        length = block.rfind(b"\n") + 1
    if b"\r" in block and _LONE_RETURN.search(block, 0, length):  # it may end a line
        return 0
    return length


def _length_of_quoted_records(block: bytes, delimiter: str) -> int:
    """Return the length of the whole CSV records at the start of a block that have quote marks only around cells."""
    pieces = block.split(b'"')
    quoted = pieces[1::2]
    unquoted = b'"'.join(pieces[::2])  # a single quote mark stands for each quoted text
    edge = re.escape(delimiter.encode())
    stray_quote = re.search(rb'"(?:(?<=[^%b\n"]")|[^%b\r\n"])' % (edge, edge), unquoted)
    end = unquoted.rfind(b"\n", 0, stray_quote.start() if stray_quote else None) + 1

    # Count back from the end of the block, because that part is usually short.
    has_open_quote = len(pieces) % 2 == 0
    later_count = unquoted.count(b'"', end) + has_open_quote
    later_quoted = quoted[len(quoted) - later_count :]
    return len(block) - (len(unquoted) - end) - sum(map(len, later_quoted)) - later_count

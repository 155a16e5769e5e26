"""Splits files into lines.

Text files may be in UTF-8 or UTF-16, may start with a byte order mark, and may use LF, CRLF or CR line endings. Lines
are returned without their line endings. Binary data is passed through unchanged and split only at line feeds.
"""

from __future__ import annotations

import codecs
from collections import deque
from itertools import chain
from typing import Iterable, Iterator

from palm.errors import BadRequest

_BYTE_ORDER_MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
_TEXT_BYTES = bytes({7, 8, 9, 10, 12, 13, 27, *range(32, 127), *range(128, 256)})
"""The byte values that the Unix `file` command accepts in a text file. These are all non-control bytes, plus the
control characters used for layout and colour, such as tab, newline and escape.
"""

MAX_LINE_BYTES = 1 << 32


def decoded(data: bytes) -> str:
    """Decode a whole file according to its byte order mark, or as UTF-8 if it has none. Raises UnicodeDecodeError."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if data.startswith(mark):
            return data[len(mark) :].decode(encoding)
    return data.decode()


def to_utf8(data: bytes) -> bytes:
    """Convert a whole text file to UTF-8 with LF line endings. Raises BadRequest for invalid UTF-16."""
    return b"\n".join(lines([data]))


def lines(chunks: Iterable[bytes], max_bytes: int = MAX_LINE_BYTES) -> Iterator[bytes]:
    """Yield the lines of a file that is read in chunks, each as soon as it is complete.

    A line longer than `max_bytes` bytes is truncated to `max_bytes` + 1 bytes. Raises BadRequest for invalid UTF-16.
    """
    chunks = _in_utf8(chunks)
    # A bare CR ends a line only if the file has no LF, so read ahead to the first LF or the end of the file.
    first: deque[bytes] = deque()
    size = 0
    for chunk in filter(None, chunks):
        first.append(chunk)
        size += len(chunk)
        if b"\n" in chunk or size > max_bytes:
            break
    if not first:
        return
    is_text = all(map(_is_text, first))
    returns = sum(chunk.count(b"\r") for chunk in first) - first[-1].endswith(b"\r")
    end = b"\r" if is_text and returns and b"\n" not in first[-1] else b"\n"
    partial_line = bytearray()
    for chunk in chain((first.popleft() for _ in range(len(first))), chunks):
        is_text = is_text and _is_text(chunk)  # one binary chunk makes the rest of the file binary
        *complete, rest = chunk.split(end)
        if complete:
            _add(partial_line, complete[0], max_bytes)
            complete[0] = bytes(partial_line)
            partial_line.clear()
            yield from _cut(complete, is_text, max_bytes)
        _add(partial_line, rest, max_bytes)
    if partial_line:
        yield from _cut([bytes(partial_line)], is_text, max_bytes)


def _add(line: bytearray, more: bytes, max_bytes: int) -> None:
    line += more[: max_bytes + 2 - len(line)]  # one extra byte for a trailing CR


def _cut(complete: list[bytes], is_text: bool, max_bytes: int) -> list[bytes]:
    """Remove the carriage return that a CRLF line ending leaves at the end of a line, and truncate lines that are too
    long.
    """
    if is_text:
        complete = [line.removesuffix(b"\r") for line in complete]
    return [line[: max_bytes + 1] for line in complete]


def _is_text(data: bytes | bytearray) -> bool:
    return not data.translate(None, _TEXT_BYTES)


def _in_utf8(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Strip the byte order mark, and convert the chunks to UTF-8 if the mark indicates UTF-16."""
    chunks = iter(chunks)
    head = b""
    for chunk in chunks:
        head += chunk
        if not any(mark.startswith(head) for mark in _BYTE_ORDER_MARKS):
            break
    encoding = next((encoding for mark, encoding in _BYTE_ORDER_MARKS.items() if head.startswith(mark)), "")
    if encoding == "utf-8" and _is_text(head):
        head = head.removeprefix(codecs.BOM_UTF8)
    elif encoding.startswith("utf-16") and _is_utf16(head, encoding):
        yield from _from_utf16(chain([head[2:]], chunks), encoding)
        return
    yield head
    yield from chunks


def _is_utf16(head: bytes, encoding: str) -> bool:
    """Check that the start of a file really is UTF-16 text, since a binary file may happen to begin with the bytes of a
    UTF-16 byte order mark.
    """
    try:
        return _is_text(codecs.getincrementaldecoder(encoding)().decode(head).encode())
    except UnicodeDecodeError:
        return False


def _from_utf16(chunks: Iterable[bytes], encoding: str) -> Iterator[bytes]:
    decoder, number = codecs.getincrementaldecoder(encoding)(), 1
    try:
        for chunk in chunks:
            text = decoder.decode(chunk)
            number += text.count("\n")
            yield text.encode()
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        raise BadRequest(
            f"the text has a UTF-16 byte order mark but is not valid UTF-16 from line {number} on: save it as UTF-8"
        ) from error

"""Splits files into lines.

Lines may end in LF, CRLF or CR, and are returned without their endings. A file with a byte order mark is converted to
UTF-8. Any other is passed through unchanged, and binary data is split only at line feeds.
"""

from __future__ import annotations

import codecs
from collections import deque
from itertools import chain
from typing import Iterable, Iterator

from palm.core.text.encodings import BYTE_ORDER_MARKS, encoding_of
from palm.errors import BadRequest

_TEXT_BYTES = bytes({7, 8, 9, 10, 12, 13, 27, *range(32, 127), *range(128, 256)})
"""The byte values that the Unix `file` command accepts in a text file. These are all non-control bytes, plus the
control characters used for layout and colour, such as tab, newline and escape.
"""

MAX_LINE_BYTES = 1 << 32


def lines(chunks: Iterable[bytes], max_bytes: int = MAX_LINE_BYTES) -> Iterator[bytes]:
    """Yield the lines of a file that is read in chunks, each as soon as it is complete.

    A line longer than `max_bytes` bytes is truncated to `max_bytes` + 1 bytes. Raises BadRequest if the text
    does not have the encoding of its byte order mark.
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
    chunks = iter(chunks)
    head = b""
    while any(mark.startswith(head) for mark in BYTE_ORDER_MARKS) and (chunk := next(chunks, None)) is not None:
        head += chunk
    encoding = encoding_of(head)
    chunks = chain([head.removeprefix("\ufeff".encode(encoding))], chunks)
    try:
        yield from chunks if encoding == "utf-8" else map(str.encode, codecs.iterdecode(chunks, encoding))
    except UnicodeDecodeError as error:
        name = encoding[:6].upper()
        raise BadRequest(f"the text has a {name} byte order mark but is not valid {name}: save it as UTF-8") from error

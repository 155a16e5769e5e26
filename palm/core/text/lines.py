"""Reads lines of text files as people save them: with or without a byte order mark, in UTF-8 or UTF-16, with the line
ends of any system.

A message is a line without its end. Lines need not be text: other bytes pass unchanged, up to the next line feed.
"""

from __future__ import annotations

import codecs
from itertools import chain
from typing import Iterable, Iterator

from palm.errors import BadRequest

_MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
_OF_TEXT = bytes({7, 8, 9, 10, 12, 13, 27, *range(32, 127), *range(128, 256)})
"""What the command `file` accepts as text: no control characters but those for layout and colours."""

MAX_LINE_BYTES = 1 << 32


def decoded(data: bytes) -> str:
    """The text of a whole file, by its byte order mark, or as UTF-8. Raises UnicodeDecodeError."""
    for mark, encoding in _MARKS.items():
        if data.startswith(mark):
            return data[len(mark) :].decode(encoding)
    return data.decode()


def in_utf8(data: bytes) -> bytes:
    """A whole text file in UTF-8, with line feeds. Raises BadRequest as `lines` does."""
    return b"\n".join(lines([data]))


def lines(chunks: Iterable[bytes], longest: int = MAX_LINE_BYTES) -> Iterator[bytes]:
    """The lines of a file that is read in pieces, each as soon as it is complete. A line of more than `longest` bytes
    is cut to `longest` + 1. Raises BadRequest if a file in UTF-16 is broken."""
    chunks = _in_utf8(chunks)
    # Carriage returns alone end lines where there is no line feed: nobody knows that before the first one, or the end.
    first = bytearray()
    for chunk in chunks:
        first += chunk
        if b"\n" in chunk or len(first) > longest:
            break
    is_text = _is_text(first)
    end = b"\r" if is_text and b"\r" in first[:-1] and b"\n" not in first else b"\n"
    begun = bytearray()
    for chunk in chain([bytes(first)], chunks):
        is_text = is_text and _is_text(chunk)  # to the end: what once was no text is none later
        *ended, rest = chunk.split(end)
        if ended:
            _add(begun, ended[0], longest)
            yield from _cut([bytes(begun), *ended[1:]], is_text, longest)
            begun.clear()
        _add(begun, rest, longest)
    if begun:
        yield from _cut([bytes(begun)], is_text, longest)


def _add(line: bytearray, more: bytes, longest: int) -> None:
    line += more[: longest + 2 - len(line)]  # a carriage return may be among them


def _cut(ended: list[bytes], is_text: bool, longest: int) -> list[bytes]:
    """Without carriage returns before line feeds, and cut if too long."""
    if is_text:
        ended = [line.removesuffix(b"\r") for line in ended]
    return [line[: longest + 1] for line in ended]


def _is_text(data: bytes | bytearray) -> bool:
    return not data.translate(None, _OF_TEXT)


def _in_utf8(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """The pieces without a byte order mark, and converted from UTF-16 if it says so."""
    chunks = iter(chunks)
    head = b""
    for chunk in chunks:
        head += chunk
        if not any(mark.startswith(head) for mark in _MARKS):
            break
    encoding = next((encoding for mark, encoding in _MARKS.items() if head.startswith(mark)), "")
    if encoding == "utf-8" and _is_text(head):
        head = head.removeprefix(codecs.BOM_UTF8)
    elif encoding.startswith("utf-16") and _is_utf16(head, encoding):
        yield from _from_utf16(chain([head[2:]], chunks), encoding)
        return
    yield head
    yield from chunks


def _is_utf16(head: bytes, encoding: str) -> bool:
    """Decides by more than the mark, as other files may begin with the same two bytes."""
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
            f"the text is not the UTF-16 that its byte order mark says, from line {number} on: save it as UTF-8"
        ) from error

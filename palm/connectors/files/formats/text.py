"""Reads the lines of a text file in any encoding, and can seek directly to a saved offset."""

from __future__ import annotations

import codecs
import io
import logging
import re
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, BinaryIO, Iterator

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import BadRequest
from palm.named_jobs.unreadable import Unreadable

SAMPLE_BYTES = 1 << 16
"""How much of a file's beginning is used to detect its encoding, line endings and delimiter."""

_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # checked before UTF-16, whose byte order mark is a prefix of this one
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_MARKS = tuple(mark for mark, _ in _BYTE_ORDER_MARKS)
_NOT_TEXT = {
    b"\x1f\x8b": "compressed with gzip: add .gz to its name",
    b"PK\x03\x04": "a ZIP archive or an Excel workbook: unpack it, or export it as CSV",
    b"\xd0\xcf\x11\xe0": "an Excel workbook: export it as CSV",
    b"PAR1\x15": "a Parquet file: pass format='parquet'",
}
_MEDIA_SIGNATURES = (b"\xff\xd8\xff", b"\x89PNG", b"GIF87a", b"GIF89a", b"II*\0", b"MM\0*", b"%PDF-")
"""The first bytes of images and documents. They are not refused, so that a stray one does not stop a job on text."""
_READ_WHOLE = (
    "to send each file as one message, start a new job with --format whole, or format='whole' in Python "
    "(any old output stays)"
)
_UNDECODED = re.compile("[\udc00-\udcff]")
BLANK = " \t\r\n\xa0\x1a"
"""The characters that a line may contain and still count as blank. Ctrl-Z is included because some Windows programs end
a file with it.
"""


def _keep_undecoded(error: Any) -> tuple[str, int]:
    """Replace invalid bytes with lone surrogates. Unlike "surrogateescape", this also works for UTF-16."""
    return "".join(chr(0xDC00 + byte) for byte in error.object[error.start : error.end]), error.end


codecs.register_error("palm.keep_undecoded", _keep_undecoded)


class TextFile:
    """Iterates over the lines of a text file, keeping the line endings. Invalid bytes become lone surrogates, which
    `str.encode` rejects.

    Attributes:
        sample: The beginning of the text.
        is_sample_complete: Whether `sample` is the whole text.
        line_number: The number of the line that was read last, starting at 1.
    """

    def __init__(self, name: str, file: BinaryIO, head: bytes, encoding: str | None, *, any_newline: bool) -> None:
        """Start reading `file`. `head` is a copy of the file's first bytes.

        Unless `any_newline` is set, a lone carriage return ends a line only in a file that has no line feeds.
        """
        for magic, kind in _NOT_TEXT.items():
            if head.startswith(magic):
                raise BadRequest(f"it is not text, but {kind}")
        self.name = name
        self.encoding = _detect_encoding(head, encoding)
        self._may_be_utf8 = not codecs.lookup(self.encoding).name.startswith("utf")
        if encoding and not _is_same_encoding(self.encoding, encoding) and not head.startswith(_MARKS):
            self.warn(f"looks like {self.encoding.upper()}, and is read as such in spite of encoding={encoding!r}")
        self.sample = head.decode(self.encoding, "palm.keep_undecoded").lstrip("\ufeff")
        self._is_binary = head.startswith(_MEDIA_SIGNATURES) or "\0" in self.sample
        if head.startswith(_MEDIA_SIGNATURES) and not _UNDECODED.search(self.sample):  # no line may fail and say so
            self.warn(f"is not text, but is split into lines: {_READ_WHOLE}")
        self.is_sample_complete = len(head) < SAMPLE_BYTES
        self.line_number = 0
        newline = "" if any_newline else "\r" if "\r" in self.sample[:-1] and "\n" not in self.sample else "\n"
        self._text = io.TextIOWrapper(file, self.encoding, "palm.keep_undecoded", newline)

    def __iter__(self) -> Iterator[str]:
        while lines := self.read_lines(1, 1):
            yield lines[0]

    def read_lines(self, count: int, size: int) -> list[str]:
        """Return the next `count` lines, or fewer once they have `size` characters.

        A line over the payload size limit is truncated to that limit plus one character. A line may begin with a byte
        order mark, because concatenated files have one each.
        """
        lines, readline = [], partial(self._text.readline, MAX_PAYLOAD_BYTES + 1)
        for line in islice(iter(readline, ""), count):
            lines.append(line)
            if (size := size - len(line)) <= 0 or len(line) > MAX_PAYLOAD_BYTES:
                while len(line) > MAX_PAYLOAD_BYTES and line[-1] not in "\r\n":
                    line = readline()
                break
        for number, line in enumerate(lines if self._may_be_utf8 else (), self.line_number + 1):
            if self._may_be_utf8 and not line.isascii():
                self._check_for_utf8(number, line)
        self.line_number += len(lines)
        return lines

    def read_text(self, size: int) -> str:
        """Return whole lines with about `size` characters, faster than `read_lines`. The caller must count them, and
        add them to `line_number`.
        """
        number = self.line_number
        if self._may_be_utf8:  # each line must be checked
            text = "".join(self.read_lines(size, size))
        else:
            text = self._text.read(size) + "".join(self.read_lines(1, 1))
        self.line_number = number
        return text

    def last_line_numbers(self, count: int) -> range:
        return range(self.line_number - count + 1, self.line_number + 1)

    def _check_for_utf8(self, number: int, line: str) -> None:
        with suppress(UnicodeError):
            if line.encode(self.encoding, "surrogateescape").decode() != line:
                self._may_be_utf8 = False
                self.warn(f"looks like UTF-8 in line {number}, but is read with encoding={self.encoding!r}")

    def warn(self, text: str) -> None:
        logging.getLogger("palm.client").warning("%s %s", self.name, text)

    def tell(self) -> Any:
        """Return the current position as a JSON value that can be passed to `seek`. Returns None if the file is not
        seekable.
        """
        return mark_at(self.line_number, self._text.tell()) if self._text.seekable() else None

    def seek(self, offset: Any) -> None:
        self.line_number = offset[0]
        self._text.seek(int(offset[1], 16))

    def unreadable(self, number: int, text: str, problem: str = "") -> Unreadable:
        """Return an `Unreadable` for the record that starts at line `number`.

        The error message of the `Unreadable` is the text in `problem`. However, if the record is too long or has
        invalid bytes, the message reports that instead.
        """
        if len(text) > MAX_PAYLOAD_BYTES:
            problem, text = f"the record is longer than {MAX_PAYLOAD_BYTES} bytes", text[:1000]
        problem = self.encoding_problem(text) or problem
        escaped = _UNDECODED.sub(lambda match: f"\\x{ord(match[0]) & 0xFF:02x}", text.rstrip("\r\n"))
        return Unreadable(f"{self.name}, line {number}: {problem}", escaped.encode(errors="replace"))

    def encoding_problem(self, text: str) -> str:
        if (match := _UNDECODED.search(text)) is None:
            return ""
        problem = f"byte 0x{ord(match[0]) & 0xFF:02x} is not valid {self.encoding.upper()}"
        if self._is_binary:
            return f"{problem}, and the file does not look like text: {_READ_WHOLE}"
        return f"{problem}: name the file's encoding, for example with encoding='cp1252'"


def mark_at(lines: int, offset: int) -> list[Any]:
    """Return the value of `TextFile.tell` after this many lines, which end at this offset."""
    return [lines, hex(offset)]


def byte_offset_of(mark: Any) -> int:
    """Return the number of bytes before a value of `TextFile.tell`."""
    return int(mark[1], 16) % 2**64  # the higher bits are the state of the decoder


def _is_same_encoding(detected: str, requested: str) -> bool:
    """Whether the detected encoding is the requested one, possibly with a byte order."""
    return codecs.lookup(detected).name.startswith(codecs.lookup(requested).name.removesuffix("-sig"))


def _detect_encoding(head: bytes, requested: str | None) -> str:
    for mark, encoding in _BYTE_ORDER_MARKS:
        if head.startswith(mark):
            return encoding
    if requested and codecs.lookup(requested).name.startswith("utf-32"):
        return requested
    # In UTF-16, every other byte of digits, punctuation and Latin letters is zero.
    even, odd = head[::2].count(0), head[1::2].count(0)
    if max(even, odd) > max(len(head) // 8, 4 * min(even, odd), 1):
        return "utf-16-be" if even > odd else "utf-16-le"
    if requested is None:
        return "utf-8"
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(head)
    except UnicodeDecodeError:
        return requested
    # Prefer UTF-8 to the given encoding if the sample is valid non-ASCII UTF-8. That almost never happens by accident,
    # and a directory often contains files in both encodings.
    return requested if text.isascii() else "utf-8"

"""Reads the lines of a text file in any encoding, and can seek directly to a saved offset."""

from __future__ import annotations

import codecs
import io
import logging
import re
from collections import deque
from functools import partial
from itertools import islice
from typing import Any, BinaryIO, Callable, Iterator

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.text.encodings import encoding_of
from palm.errors import BadRequest
from palm.named_jobs.unreadable import Unreadable

SAMPLE_BYTES = 1 << 16
"""How much of a file's beginning is used to detect its line endings and delimiter."""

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
HAS_NULS = (
    "its text has NUL characters: name the file's encoding, such as encoding='utf-16-le' if its first letter comes "
    "before a NUL byte, or 'utf-16-be' if after one"
)
_NUL_BETWEEN_LETTERS = re.compile(r"\0{0,3}[ -~](?:\0{1,3}[^\0]){2}|[^\0\n]*(?:\0[ -~\r]){3}")
"""Matches the start of UTF-16 or UTF-32 that was decoded as UTF-8."""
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
        self.encoding = encoding_of(head, encoding)
        if head and (codec := codecs.lookup(self.encoding).name) in ("utf-16", "utf-32"):
            raise BadRequest(f"it has no byte order mark: name the order, with encoding='{codec}-le' or '{codec}-be'")
        self.sample = head.decode(self.encoding, "palm.keep_undecoded").lstrip("\ufeff")
        if _NUL_BETWEEN_LETTERS.match(self.sample) and not head.startswith(_MEDIA_SIGNATURES):  # no line would fail
            raise BadRequest(HAS_NULS)
        self._is_binary = head.startswith(_MEDIA_SIGNATURES) or "\0" in self.sample
        if head.startswith(_MEDIA_SIGNATURES) and not _UNDECODED.search(self.sample):  # no line may fail and say so
            self.warn(f"is not text, but is split into lines: {_READ_WHOLE}")
        self.is_sample_complete = len(head) < SAMPLE_BYTES
        self.line_number = 0
        self._unread: deque[str] = deque()
        newline = "" if any_newline else "\r" if "\r" in self.sample[:-1] and "\n" not in self.sample else "\n"
        self._newline = newline
        self._text = io.TextIOWrapper(file, self.encoding, "palm.keep_undecoded", newline)

    def __iter__(self) -> Iterator[str]:
        while lines := self.read_lines(1, 1):
            yield lines[0]

    def read_lines(self, count: int, size: int) -> list[str]:
        """Return the next `count` lines, or fewer once they have `size` characters.

        A line over the payload size limit is truncated to that limit plus one character. A line may begin with a byte
        order mark, because concatenated files have one each.
        """
        lines = []
        readline: Callable[[], str] = partial(self._text.readline, MAX_PAYLOAD_BYTES + 1)
        if self._unread:
            readline, count = self._unread.popleft, min(count, len(self._unread))
        for line in islice(iter(readline, ""), count):
            lines.append(line)
            if (size := size - len(line)) <= 0 or len(line) > MAX_PAYLOAD_BYTES:
                while len(line) > MAX_PAYLOAD_BYTES and line[-1] not in "\r\n":
                    line = readline()
                break
        self.line_number += len(lines)
        return lines

    def read_text(self, size: int) -> str:
        """Return whole lines with about `size` characters, faster than `read_lines`. The caller must count them, and
        add them to `line_number`.
        """
        number = self.line_number
        text = self._text.read(size) + "".join(self.read_lines(1, 1))
        self.line_number = number
        return text

    def unread(self, text: str) -> None:
        """Put back the result of `read_text`, for `read_lines`. It needs `any_newline`, or a file with line feeds."""
        self._unread += io.StringIO(text, newline=self._newline).readlines()
        if len(self._unread[-1]) > MAX_PAYLOAD_BYTES:  # its end has been skipped already
            self._unread[-1] = self._unread[-1][:MAX_PAYLOAD_BYTES] + "\n"

    @property
    def unread_lines(self) -> int:
        return len(self._unread)

    def last_line_numbers(self, count: int) -> range:
        return range(self.line_number - count + 1, self.line_number + 1)

    def warn(self, text: str) -> None:
        logging.getLogger("palm.client").warning("%s %s", self.name, text)

    def tell(self) -> Any:
        """Return the current position as a JSON value that can be passed to `seek`. Returns None if the file is not
        seekable, or lines have been put back.
        """
        return mark_at(self.line_number, self._text.tell()) if self._text.seekable() and not self._unread else None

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

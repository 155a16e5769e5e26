"""Reads and writes the formats that have a record on each line: plain text and JSON Lines."""

from __future__ import annotations

import codecs
import io
import re
import shutil
from collections import deque
from contextlib import contextmanager
from functools import cached_property, partial
from itertools import chain, islice, repeat
from typing import Any, BinaryIO, Iterator, Sequence

import msgspec

from palm.connectors.files.formats.block import Block
from palm.connectors.files.formats.interfaces import Content, OpenRequest, Reader
from palm.connectors.files.formats.json_fields import JsonFields, objects_in
from palm.connectors.files.formats.text import BLANK, SAMPLE_BYTES, TextFile
from palm.connectors.files.storage.locations import Location
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import BadRequest
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import with_base64
from palm.payloads.exported_json import describe_non_finite

_JSON_DOCUMENT = re.compile(r"\s*(?:[\[{]|\[\s*\{[^\r\n]*[,{\[])[ \t]*[\r\n]")
"""Matches a line that begins a multi-line JSON value."""
_HEADER_LINES = 20
"""The number of lines whose keys stand for the header of a JSON Lines file."""
_check_json = msgspec.json.Decoder(msgspec.Raw).decode


def open_lines(request: OpenRequest) -> Reader:
    return Lines(_open_at_first_record(request), is_json=False)


def open_json_lines(request: OpenRequest) -> Reader:
    text = _open_at_first_record(request)
    if _JSON_DOCUMENT.match(text.sample):
        raise BadRequest(
            "it has one JSON value on several lines, but JSON Lines has one value on each line: "
            "convert it with `jq -c '.[]'`, or send it as one message with format='whole'"
        )
    # The file has bytes in base64, which pydantic would take for text.
    fields = request.types.payload() or {}
    request.types.add_source({name: with_base64(fields[name].type) for name in fields} or None)
    if not (row_fields := request.row_fields()):
        return Lines(text, is_json=True)
    reopen = partial(reopen_text, request.location, text)
    return Lines(text, is_json=True, fields=JsonFields(row_fields, request.options, reopen))


def write_lines(file: BinaryIO, content: Content) -> None:
    if content.open_existing is not None:
        with content.open_existing() as existing:
            shutil.copyfileobj(existing, file)
    for lines in content.read_batches():
        file.write(lines)


def join_lines(records: Sequence[bytes]) -> bytes:
    return b"\n".join([*records, b""])


def open_text(request: OpenRequest, *, any_newline: bool) -> TextFile:
    file = request.stack.enter_context(request.location.open_for_reading(request.name))
    file, head = _with_sample(request.location, request.name, file)
    encoding, conventions = request.options.encoding, request.conventions
    if encoding and (conventions is None or conventions.may_mix_encodings) and _is_utf8_beyond_ascii(head):
        encoding = "utf-8"
    return TextFile(request.name, file, head, encoding, any_newline=any_newline)


def _is_utf8_beyond_ascii(head: bytes) -> bool:
    try:  # the last character may be cut off. UTF-16 and UTF-32 can be valid UTF-8, but have NULs
        return b"\0" not in head and not codecs.getincrementaldecoder("utf-8")().decode(head).isascii()
    except UnicodeDecodeError:
        return False


@contextmanager
def reopen_text(location: Location, text: TextFile) -> Iterator[Iterator[str]]:
    """Open a file a second time, for a pass through all of its lines."""
    with location.open_for_reading(text.name) as file:
        yield _bounded_lines(io.TextIOWrapper(file, text.encoding, "replace", ""))


def _bounded_lines(file: io.TextIOWrapper) -> Iterator[str]:
    """Yield the lines of a file. One that is too long for a message fails anyway, and so counts as blank."""
    read_line = partial(file.readline, MAX_PAYLOAD_BYTES + 1)
    for line in iter(read_line, ""):
        if len(line) <= MAX_PAYLOAD_BYTES:
            yield line
            continue
        while line and line[-1] not in "\r\n":
            line = read_line()
        yield "\n"


def _open_at_first_record(request: OpenRequest) -> TextFile:
    text = open_text(request, any_newline=False)
    deque(islice(text, request.options.skip_lines), maxlen=0)
    return text


def _with_sample(location: Location, name: str, file: Any) -> tuple[BinaryIO, bytes]:
    """Return a file that is still at its start, and its first bytes. Some decompressors cannot seek backwards."""
    if location.has_buckets and name not in location.downloaded:  # a second handle would download up to 50 MiB again
        buffered = io.BufferedReader(file, SAMPLE_BYTES)
        return buffered, buffered.peek()
    with location.open_for_reading(name) as second_handle:
        return file, second_handle.read(SAMPLE_BYTES)


class Lines:
    """Reads each line that is not blank as a record."""

    def __init__(self, text: TextFile, *, is_json: bool, fields: JsonFields | None = None) -> None:
        self.text = text
        self.tell, self.seek = text.tell, text.seek
        self.is_json = is_json
        self.fields = fields

    @cached_property
    def header(self) -> tuple[str, ...]:
        """The keys of the first rows, if the function has fields."""
        lines = islice(io.StringIO(self.text.sample, newline=""), _HEADER_LINES if self.fields else 0)
        return tuple(dict.fromkeys(chain.from_iterable(objects_in(lines))))

    def read(self, count: int, size_bytes: int) -> Block:
        while lines := self.text.read_lines(count, size_bytes):
            numbers = self.text.last_line_numbers(len(lines))
            has_text = self.is_json or all(map(str.strip, lines, repeat(BLANK)))
            if has_text and len(payloads := self.encode_plainly("".join(lines))) == len(lines):
                return Block(numbers, payloads)
            if records := self._encode_carefully(numbers, lines):
                return Block.of(records)
        return Block.of({})

    def encode_plainly(self, text: str) -> list[bytes]:
        """Return the payload of each line, or nothing if one is invalid or needs a change."""
        has_mixed_endings = "\r" in text and not text.count("\r") == text.count("\r\n") == text.count("\n")
        if has_mixed_endings or "\ufeff" in text or len(text) > MAX_PAYLOAD_BYTES:
            return []
        try:
            payloads = text.encode().splitlines()
            if self.fields is not None and not self.fields.all_fit(payloads):
                return []
            if self.is_json and self.fields is None:
                deque(map(_check_json, payloads), maxlen=0)  # also fails for a blank line
        except (ValueError, RecursionError):
            return []
        return payloads

    def _encode_carefully(self, numbers: range, lines: list[str]) -> dict[int, bytes | Unreadable]:
        records = dict[int, bytes | Unreadable]()
        for number, line in zip(numbers, lines, strict=True):
            if len(line) > MAX_PAYLOAD_BYTES:
                records[number] = self.text.unreadable(number, line)
            elif (line := line.lstrip("\ufeff")).strip(BLANK):
                try:
                    records[number] = payload = line.rstrip("\r\n").encode()
                    if self.fields is not None:
                        records[number] = self.fields.fit(payload)
                    elif self.is_json:
                        _check_json(payload)
                except (ValueError, RecursionError) as error:
                    advice = describe_non_finite(line if self.fields is None else line.replace("NaN", "null"))
                    problem = "; ".join(filter(None, [str(error), advice]))
                    records[number] = self.text.unreadable(number, line, problem)
        return records

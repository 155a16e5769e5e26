"""Parses a single file into message payloads, according to the file's format."""

from __future__ import annotations

import codecs
import io
import posixpath
import re
from collections import deque
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import islice, repeat
from typing import Any, BinaryIO, Callable, Iterator, Mapping, Protocol, Sequence

import msgspec

from palm.connectors.files.formats.block import Block
from palm.connectors.files.formats.csv_rows import CsvRows, FileDecisions
from palm.connectors.files.formats.parquet import ParquetRows
from palm.connectors.files.formats.text import BLANK, SAMPLE_BYTES, TextFile
from palm.connectors.files.read_options import Format, ReadOptions
from palm.connectors.files.storage.column_file import open_columns
from palm.connectors.files.storage.locations import Location
from palm.connectors.files.storage.read_ahead import small_file_bytes
from palm.core.limits import MAX_PAYLOAD_BYTES, PAYLOAD_CEILING_BYTES
from palm.errors import BadRequest
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import Field, with_base64

_FORMATS: dict[str, Format] = {
    ".csv": "csv", ".tsv": "csv", ".jsonl": "jsonl", ".ndjson": "jsonl", ".parquet": "parquet", ".pq": "parquet",
    ".txt": "lines", ".log": "lines",
}  # fmt: skip
_JSON_DOCUMENT = re.compile(r"\s*(?:[\[{]|\[\s*\{[^\r\n]*[,{\[])[ \t]*[\r\n]")
"""Matches a line that begins a multi-line JSON value."""
_check_json = msgspec.json.Decoder(msgspec.Raw).decode


def format_of(name: str) -> Format | None:
    return _FORMATS.get(posixpath.splitext(name)[1].lower())


class Reader(Protocol):
    """The records of one file."""

    def read(self, count: int, size_bytes: int) -> Block:
        """Return up to `count` records, and stop early once they have about `size_bytes`. There are none only at the
        end of the file.
        """
        ...

    def tell(self) -> Any:
        """Return the offset just after the last record that was read, as a JSON value. Returns None if `seek` cannot go
        back to that offset.
        """
        ...

    def seek(self, offset: Any) -> None:
        """Continue from an offset that `tell` returned for the same, unchanged file. Call this before `read`."""
        ...


def open_reader(
    location: Location,
    name: str,
    options: ReadOptions,
    types: JobTypes,
    hinted_fields: Callable[[], Mapping[str, Field]],
    stack: ExitStack,
    decisions: FileDecisions | None = None,
) -> tuple[Reader, Format]:
    """Open a file for parsing, and register it with `stack` to be closed.

    The file's column types are added to `types`. `hinted_fields` returns the fields that
    the receiving function expects, and is called only for a CSV file. Such a file's reader can share its `decisions`
    with others.

    Raises BadRequest if the file as a whole is not in the expected format.
    """
    format = options.format or _detect_format(location, name) or options.unknown_suffix
    if format == "parquet":
        return _open_parquet(location, name, options, types, stack), format
    if options.select:
        raise BadRequest(f"select= applies only to Parquet files, and its format is {format!r}")
    file = stack.enter_context(location.open_for_reading(name, decompress=options.format != "whole"))
    if format == "whole":
        return _WholeFile(name, file), format
    file, head = _with_sample(location, name, file)
    text = TextFile(name, file, head, options.encoding, any_newline=format == "csv")
    if format == "csv":
        is_tsv = location.inner_name(name).lower().endswith(".tsv")
        reopen = partial(_open_text, location, text)
        rows = CsvRows(text, options, hinted_fields(), is_tsv=is_tsv, reopen=reopen, decisions=decisions)
        types.add_source(None if options.chunk else rows.types)
        return rows, format
    deque(islice(text, options.skip_lines), maxlen=0)
    if format == "jsonl" and _JSON_DOCUMENT.match(text.sample):
        raise BadRequest(
            "it has one JSON value on several lines, but JSON Lines has one value on each line: "
            "convert it with `jq -c '.[]'`, or send it as one message with format='whole'"
        )
    if format == "jsonl":  # the file has bytes in base64, which pydantic would take for text
        fields = types.payload() or {}
        types.add_source({name: with_base64(fields[name].type) for name in fields} or None)
    return _Lines(text, is_json=format == "jsonl"), format


def _with_sample(location: Location, name: str, file: Any) -> tuple[BinaryIO, bytes]:
    """Return a file that is still at its start, and its first bytes. Some decompressors cannot seek backwards."""
    if location.has_buckets and name not in location.downloaded:  # a second handle would download up to 50 MiB again
        buffered = io.BufferedReader(file, SAMPLE_BYTES)
        return buffered, buffered.peek()
    with location.open_for_reading(name) as second_handle:
        return file, second_handle.read(SAMPLE_BYTES)


def _open_parquet(location: Location, name: str, options: ReadOptions, types: JobTypes, stack: ExitStack) -> Reader:
    columns = open_columns(location, name, small_file_bytes(selects_columns=bool(options.select)))
    file = stack.enter_context(columns) if columns else stack.enter_context(location.open_for_reading(name))
    parquet = ParquetRows(name, file, types, options.chunk, options.select)
    types.add_source(None if options.chunk else parquet.types)
    return parquet


def read_records(reader: Reader, count: int, size_bytes: int) -> Iterator[tuple[Block, int]]:
    """Yield blocks and their sizes, up to `count` records or `size_bytes`. An empty block ends the file.

    Ordinary and direct jobs both read with this, so that their chunks end at the same rows.
    """
    while count > 0 and size_bytes > 0:
        block = reader.read(count, size_bytes)
        payloads: Sequence[Any] = block.records
        if Unreadable in map(type, payloads):
            payloads = [record.raw if isinstance(record, Unreadable) else record for record in payloads]
        block_bytes = sum(map(len, payloads))
        yield block, block_bytes
        if not payloads:
            return
        count -= len(payloads)
        size_bytes -= block_bytes


@contextmanager
def _open_text(location: Location, text: TextFile) -> Iterator[Iterator[str]]:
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


def _detect_format(location: Location, name: str) -> Format | None:
    """Return the format for a file's suffix. For `.json`, the content decides between JSON Lines and one document."""
    inner_name = location.inner_name(name)
    if not inner_name.lower().endswith(".json"):
        return format_of(inner_name)
    with location.open_for_reading(name) as file:
        head = file.read(MAX_PAYLOAD_BYTES + SAMPLE_BYTES).removeprefix(codecs.BOM_UTF8).strip()
    first_line, _, rest = head.partition(b"\n")
    try:
        msgspec.json.decode(first_line or b"null", type=msgspec.Raw)
    except (ValueError, RecursionError):
        return "whole"
    return "whole" if first_line and not rest else "jsonl"


class _Lines:
    """Reads each line that is not blank as a record."""

    def __init__(self, text: TextFile, *, is_json: bool) -> None:
        self.text = text
        self.tell, self.seek = text.tell, text.seek
        self._is_json = is_json

    def read(self, count: int, size_bytes: int) -> Block:
        while lines := self.text.read_lines(count, size_bytes):
            numbers = self.text.last_line_numbers(len(lines))
            if payloads := self._encode_plainly(lines):
                return Block(numbers, payloads)
            if records := self._encode_carefully(numbers, lines):
                return Block.of(records)
        return Block.of({})

    def _encode_plainly(self, lines: list[str]) -> list[bytes]:
        """Return the payloads, or nothing unless every line is a valid record."""
        text = "".join(lines)
        has_mixed_endings = "\r" in text and not text.count("\r") == text.count("\r\n") == text.count("\n")
        if has_mixed_endings or "\ufeff" in text or len(text) > MAX_PAYLOAD_BYTES:
            return []
        try:
            payloads = text.encode().splitlines()
            if self._is_json:
                deque(map(_check_json, payloads), maxlen=0)  # also fails for a blank line
        except (ValueError, RecursionError):
            return []
        has_text = self._is_json or all(map(str.strip, lines, repeat(BLANK)))
        return payloads if has_text and len(payloads) == len(lines) else []

    def _encode_carefully(self, numbers: range, lines: list[str]) -> dict[int, bytes | Unreadable]:
        records = dict[int, bytes | Unreadable]()
        for number, line in zip(numbers, lines, strict=True):
            if len(line) > MAX_PAYLOAD_BYTES:
                records[number] = self.text.unreadable(number, line)
            elif (line := line.lstrip("\ufeff")).strip(BLANK):
                try:
                    records[number] = payload = line.rstrip("\r\n").encode()
                    if self._is_json:
                        _check_json(payload)
                except (ValueError, RecursionError) as error:
                    records[number] = self.text.unreadable(number, line, str(error))
        return records


class _WholeFile:
    def __init__(self, name: str, file: BinaryIO) -> None:
        self._name = name
        self._file = file
        self._is_read = False

    def read(self, count: int, size_bytes: int) -> Block:
        was_read, self._is_read = self._is_read, True
        return Block.of({} if was_read else {None: self._content()})

    def _content(self) -> bytes | Unreadable:
        content = bytearray()
        while len(content) <= PAYLOAD_CEILING_BYTES and (block := self._file.read(1 << 20)):
            content += block
        if len(content) <= PAYLOAD_CEILING_BYTES:
            return bytes(content)
        return Unreadable(
            f"{self._name} is too large for one message (over {PAYLOAD_CEILING_BYTES} bytes): "
            "read it in parts, for example with format='lines' and chunk=10000"
        )

    def tell(self) -> Any:
        return None

    def seek(self, offset: Any) -> None:
        raise AssertionError("cannot seek in a file that is read as a single message")

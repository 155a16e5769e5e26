"""Serializes results as CSV, JSON Lines, Parquet or plain lines, and writes them to an open file."""

from __future__ import annotations

import csv
import io
import shutil
from itertools import islice
from typing import Any, BinaryIO, Callable, ContextManager, Iterable, Iterator, Sequence

import msgspec

from palm.client.connectors.parquet import Rows, as_text, read_parquet, write_parquet
from palm.client.connectors.readers import Format
from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.errors import ResultRejected
from palm.wire.declared import StringForm

Opener = Callable[[], ContextManager[BinaryIO]]

_BATCH_ROWS = 4096


def decode_result(payload: bytes, form: StringForm) -> Any:
    """Decode a result as JSON if it is valid JSON, and otherwise as text if it is valid UTF-8. Any other result is
    returned as bytes.

    If the function returns `str`, its result is decoded as JSON only if the text is a JSON object, so that the text
    "123" does not become a number.
    """
    try:
        if form is not StringForm.TEXT or payload.startswith(b"{"):
            return msgspec.json.decode(payload)
    except (ValueError, RecursionError):
        pass
    try:
        return payload.decode()
    except UnicodeDecodeError:
        return payload


def encode_lines(payloads: Iterable[bytes], form: StringForm, format: Format) -> bytes:
    """Encode results as one line each, for `write_file`. Raises ResultRejected if a result does not fit the format."""
    if format != "lines":
        payloads = [_json_line(payload, form, format) for payload in payloads]
    return b"\n".join([*payloads, b""])


def _json_line(payload: bytes, form: StringForm, format: Format) -> bytes:
    value = decode_result(payload, form)
    if isinstance(value, bytes):
        raise ResultRejected(f"a {format} file cannot hold the result {payload!r:.60}, which is neither JSON nor text")
    if format != "jsonl" and not isinstance(value, dict):
        return msgspec.json.encode({"value": value})
    # Line breaks in JSON can only be whitespace, so delete them. Re-encoding the value instead would round long
    # numbers.
    return msgspec.json.encode(value) if isinstance(value, str) else payload.translate(None, b"\r\n")


def write_file(
    file: BinaryIO,
    format: Format,
    parts: Sequence[Opener],
    *,
    delimiter: str = ",",
    open_existing: Opener | None = None,
) -> None:
    """Write an output file that contains the records of an existing file (if `open_existing` is given), followed by the
    records in `parts`.

    `open_existing` must be in the output format, and each part must contain lines from `encode_lines`. CSV and Parquet
    files get a column for every field that occurs in any record.
    """

    def batches() -> Iterator[Rows]:
        if open_existing is not None:
            with open_existing() as existing:
                yield from read_parquet(existing) if format == "parquet" else _read_csv(existing, delimiter)
        for part in parts:
            with part() as lines:
                yield msgspec.json.Decoder().decode_lines(lines.read())

    if format == "parquet":
        write_parquet(file, batches)
    elif format == "csv":
        _write_csv(file, batches, delimiter)
    else:
        for part in [open_existing, *parts] if open_existing else parts:
            with part() as lines:
                shutil.copyfileobj(lines, file)


def _write_csv(file: BinaryIO, batches: Callable[[], Iterable[Rows]], delimiter: str) -> None:
    def write(rows: Iterable[Iterable[str | None]]) -> None:
        text = io.StringIO()
        csv.writer(text, delimiter=delimiter).writerows(rows)
        file.write(text.getvalue().encode())

    if columns := list({name: None for rows in batches() for row in rows for name in row}):
        write([columns])
        for rows in batches():
            write([as_text(row.get(name)) for name in columns] for row in rows)


def _read_csv(file: BinaryIO, delimiter: str) -> Iterator[Rows]:
    csv.field_size_limit(max(csv.field_size_limit(), PAYLOAD_CEILING_BYTES))
    reader = csv.DictReader(io.TextIOWrapper(file, "utf-8", newline=""), delimiter=delimiter)
    while rows := list(islice(reader, _BATCH_ROWS)):
        yield rows

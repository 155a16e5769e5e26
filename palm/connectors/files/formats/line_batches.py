"""Reads the JSON Lines that a file sink has encoded, in batches, as text or as rows."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import Any, BinaryIO, Callable, ContextManager, Iterator, Sequence

import msgspec

from palm.connectors.files.formats.csv_writer import Rows
from palm.named_jobs.row_values import decode_exactly, decode_result
from palm.payloads.column_types import ColumnType
from palm.payloads.declared import StringForm

Opener = Callable[[], ContextManager[BinaryIO]]

_BATCH_BYTES = 1 << 17
"""The size of the lines that are decoded together. Their objects should fit in the processor's cache."""


def typed_batches(parts: Sequence[Opener], types: ColumnType) -> Iterator[tuple[Rows, ColumnType]]:
    """Yield the rows of parts in batches, each with its column types."""
    for lines in batches_of_lines(parts):
        yield decode_typed_rows(lines, types), types


def decode_typed_rows(lines: bytes, types: ColumnType) -> Any:
    """Like `decode_result`, which looks at each fraction in Python if any number is long or ends in a zero."""
    array = b"[%b]" % lines.rstrip().replace(b"\n", b",")
    with suppress(ValueError, RecursionError):
        rows = msgspec.json.decode(array)
        if msgspec.json.encode(rows) == array:  # so no digit is lost
            return rows
    rows = decode_result(array, StringForm.OTHER, [types])
    return rows if isinstance(rows, list) else decode_exactly(array)  # a number such as 1e400 has no float


@lru_cache(maxsize=64)
def columns_decoder(hint: Any, *names: str) -> Callable[[bytes], list[Any]]:
    """Return a decoder of JSON Lines that creates objects only for these columns."""
    renamed = {f"cell_{index}": name for index, name in enumerate(names)}
    cells = msgspec.defstruct("Cells", [(cell, hint, None) for cell in renamed], rename=renamed, gc=False)
    return msgspec.json.Decoder(cells).decode_lines


def batches_of_lines(parts: Sequence[Opener], scale: int = 1) -> Iterator[bytes]:
    """Yield the text of parts in pieces that end with a line, and have `scale` times the usual size."""
    for part in parts:
        with part() as file:
            yield from _read_batches(file, scale * _BATCH_BYTES)


def _read_batches(file: BinaryIO, min_bytes: int) -> Iterator[bytes]:
    """Only reads forward. fsspec's `readline` seeks back, and can download a whole block again for each call."""
    text = bytearray()
    while block := file.read(min_bytes):
        search_from = max(min_bytes, len(text))
        text += block
        if end := text.find(b"\n", search_from) + 1:
            yield bytes(text[:end])
            del text[:end]
    if text:
        yield bytes(text)

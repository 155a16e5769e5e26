"""Parses a single file into message payloads, according to the file's format."""

from __future__ import annotations

import codecs
from typing import Iterator

import msgspec

from palm.connectors.files.formats.block import Block
from palm.connectors.files.formats.format_table import FORMATS, format_of
from palm.connectors.files.formats.interfaces import OpenRequest, Reader
from palm.connectors.files.formats.parquet_format import has_gzip_suffix, is_read_as_parquet
from palm.connectors.files.formats.text import SAMPLE_BYTES
from palm.connectors.files.read_options import Format
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import BadRequest
from palm.named_jobs.unreadable import raw_bytes_of


def open_reader(request: OpenRequest) -> tuple[Reader, Format]:
    """Open a file for parsing. Raises BadRequest if the file as a whole is not in the expected format."""
    options = request.options
    format = options.format or _detect_format(request) or options.unknown_suffix
    if options.select and format != "parquet":
        raise BadRequest(f"select= applies only to Parquet files, and its format is {format!r}")
    return FORMATS[format].open(request), format


def read_records(reader: Reader, count: int, size_bytes: int) -> Iterator[tuple[Block, int]]:
    """Yield blocks and their sizes, up to `count` records or `size_bytes`. An empty block ends the file.

    Ordinary and direct jobs both read with this, so that their chunks end at the same rows.
    """
    while count > 0 and size_bytes > 0:
        block = reader.read(count, size_bytes)
        payloads = raw_bytes_of(block.records)
        block_bytes = sum(map(len, payloads))
        yield block, block_bytes
        if not payloads:
            return
        count -= len(payloads)
        size_bytes -= block_bytes


def _detect_format(request: OpenRequest) -> Format | None:
    """Return the format for a file's suffix. For `.json`, the content decides between JSON Lines and one document."""
    location, name = request.location, request.name
    if request.snapshot():  # a table that was converted from Hive has files without a suffix
        return "parquet"
    if has_gzip_suffix(name):
        return "parquet" if is_read_as_parquet(request) else None
    inner_name = location.inner_name(name)
    if not inner_name.lower().endswith(".json"):
        return format_of(inner_name)
    with location.open_for_reading(name) as file:
        head = file.read(MAX_PAYLOAD_BYTES + SAMPLE_BYTES).removeprefix(codecs.BOM_UTF8).strip()
    first_line, _, rest = head.partition(b"\n")
    if b"NaN" in first_line and request.row_fields():
        first_line = first_line.replace(b"NaN", b"null")
    try:
        msgspec.json.decode(first_line or b"null", type=msgspec.Raw)
    except (ValueError, RecursionError):
        return "whole"
    return "whole" if first_line and not rest else "jsonl"

"""Finds the Hive folder of each result, such as `day=2026-12-30/`, and takes its partition columns out of it.

`partition_tables.py` does the same for Arrow tables, and `partitions.py` reads the folders back.
"""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from datetime import date
from functools import lru_cache
from operator import methodcaller
from typing import Any, NamedTuple, Sequence
from urllib.parse import unquote
from uuid import UUID

import msgspec

from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.read_options import Format
from palm.connectors.files.storage.locations import Location
from palm.errors import ResultRejected
from palm.named_jobs.row_values import typed_value
from palm.payloads.column_types import ColumnType, kind_of

NULL_FOLDER = "__HIVE_DEFAULT_PARTITION__"

MANY_PARTITIONS = 10_000
"""The number of partitions in one run that gives a warning."""

_MAX_FOLDER_BYTES = 255
_MAX_PATH_BYTES = 1024
"""The longest key on S3, and the longest path on macOS."""
_ID_BYTES = 64
"""The room to leave in a path for `{id}`."""
_ESCAPED = re.compile(rf"""[\x00-\x1f"#%'*/:=?\\\x7f{{\[\]^]|^_(?={NULL_FOLDER[1:]}$)|\$(?=folder\$$)""")
"""Matches the characters that Hive escapes, and one in the texts that would mean None or a marker of Hadoop's."""

_decode_rows = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode_lines
_encode_rows = msgspec.json.Encoder().encode_lines


class PartitionedLines(NamedTuple):
    """JSON Lines without the partition columns, and the partition of each line."""

    lines: bytes
    partitions: list[str]

    def groups(self) -> dict[str, bytes]:
        """Return the lines of each partition, in their order."""
        groups = defaultdict[str, list[bytes]](list)
        for partition, line in zip(self.partitions, self.lines.splitlines(keepends=True), strict=True):
            groups[partition].append(line)
        return {partition: b"".join(lines) for partition, lines in groups.items()}


class Partitioner:
    """Names the partitions of one sink. Its methods raise ResultRejected for a result that has no partition."""

    def __init__(self, columns: Sequence[str], location: Location, format: Format) -> None:
        self.columns = list(columns)
        self._format = format
        pattern = location.root + location.pattern
        self._free_bytes = _MAX_PATH_BYTES - len(pattern.encode(errors="replace")) - _ID_BYTES * pattern.count("{id}")
        self.partition_of = lru_cache(MANY_PARTITIONS, typed=True)(self._partition_of)
        """Returns the folders for a value of each column, with a slash after each. Every batch repeats the values."""

    def split_lines(self, lines: bytes, types: ColumnType) -> PartitionedLines:
        """Split JSON Lines from `encode_lines`. The values of the other columns keep their exact text."""
        try:
            rows = _decode_rows(lines)
        except ValueError as error:
            raise self.missing_column(self.columns[0]) from error
        cells = [self._pop_column(rows, column) for column in self.columns]
        if not all(rows):
            self.check_other_columns(0)
        keys = list(zip(*cells, strict=True))
        column_types = [types.get(column) if isinstance(types, dict) else None for column in self.columns]
        partitions = {key: self.partition_of(*map(_value_of, key, column_types)) for key in dict.fromkeys(keys)}
        return PartitionedLines(_encode_rows(rows), list(map(partitions.__getitem__, keys)))

    def _partition_of(self, *values: Any) -> str:
        partition = "".join(map(_folder_of, self.columns, values))
        if len(partition.encode()) > self._free_bytes:
            raise ResultRejected(f"the partition {partition!r:.80} is too long for a path of {_MAX_PATH_BYTES} bytes")
        return partition

    def missing_column(self, column: str) -> ResultRejected:
        return ResultRejected(f"the result has no column {column!r}, which partition_by needs")

    def check_other_columns(self, count: int) -> None:
        if not count and FORMATS[self._format].has_columns:
            raise ResultRejected(
                f"the result has only the columns of partition_by, and a {self._format} file needs another"
            )

    def _pop_column(self, rows: list[dict[str, msgspec.Raw]], column: str) -> list[bytes]:
        try:
            return list(map(bytes, map(methodcaller("pop", column), rows)))
        except KeyError:
            raise self.missing_column(column) from None


class PartitionCount:
    """Warns once a run has written `MANY_PARTITIONS`."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._partitions: set[str] = set()

    def add(self, partition: str) -> None:
        if len(self._partitions) == MANY_PARTITIONS:
            return
        self._partitions.add(partition)
        if len(self._partitions) == MANY_PARTITIONS:
            levels = zip(*(seen.split("/") for seen in self._partitions), strict=True)
            folders = max(map(set, levels), key=len)
            logging.getLogger("palm.client").warning(
                "this run has written %s partitions to %s, and many small files are slow to write and to read: give "
                "partition_by a column with fewer values than %r",
                f"{MANY_PARTITIONS:,}",
                self._url,
                unquote(folders.pop().partition("=")[0]),
            )


def escape(text: str) -> str:
    """Escape a column's name or value as Hive does. Spark decodes each `%XX` alone, so only ASCII is escaped."""
    return _ESCAPED.sub(lambda match: f"%{ord(match[0]):02X}", text)


def null_columns_in(partition: str) -> list[str]:
    """Return the columns that have no value in a partition."""
    cells = (folder.partition("=") for folder in partition.split("/"))
    return [unquote(column) for column, _, value in cells if value == NULL_FOLDER]


def _value_of(cell: bytes, column_type: ColumnType) -> Any:
    """Decode a cell. JSON has bytes, decimals and times as strings, so only the column's type shows what they are."""
    try:
        value = msgspec.json.decode(cell)
    except ValueError:  # a number that no float holds, or half of a surrogate pair
        return cell
    if isinstance(value, list | dict):  # neither is a partition's value, nor a key for the cache
        return cell
    kind = kind_of(column_type)
    if not isinstance(value, str) or kind in ("date32", "uuid"):
        return value
    # A function without hints may have cut a source's timestamp down to its day, month or year.
    is_cut = kind == "timestamp" and ":" not in value
    return value if is_cut else typed_value(value, column_type)


def _checked_folder(column: str, text: str) -> str:
    folder = f"{escape(column)}={escape(text) or NULL_FOLDER}"  # Spark cannot read a folder without a value
    if len(folder.encode()) > _MAX_FOLDER_BYTES:
        raise ResultRejected(f"the value {text!r:.60} of the column {column!r} is too long for the name of a folder")
    return f"{folder}/"


def _folder_of(column: str, value: Any) -> str:
    if value is None:
        return _checked_folder(column, "")
    if isinstance(value, bool):
        return _checked_folder(column, str(value).lower())
    # A `datetime` is a `date` too, and the simulator replaces both classes.
    is_date = isinstance(value, date) and not hasattr(value, "hour")
    if isinstance(value, str | int | UUID) or is_date:
        return _checked_folder(column, str(value))
    raise ResultRejected(
        f"the column {column!r} has the value {value!r:.60}, but partition_by needs text, integers, booleans or dates"
    )

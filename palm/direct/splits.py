"""The splits of a direct job, and the files that they have produced.

The journal stores these values as MessagePack, so a change to them is a change to its schema.
"""

from __future__ import annotations

import os
from typing import Any

from msgspec import Struct

from palm.connectors.files.storage.locations import FileInfo


class Position(Struct, frozen=True):
    """The place in a file from which its messages are read.

    Attributes:
        line: The messages that begin before this line are left out. In a Parquet file, it is the number of a row.
        mark: The reader's offset at or before that line, or None to read from the beginning.
        offset: Roughly how many bytes precede the line. It serves only to balance the work and to show progress.
    """

    line: int = 0
    mark: Any = None
    offset: int = 0


class FileRange(Struct, frozen=True):
    """The messages of one file from `start` up to `stop_line`, or to the end if that is None.

    Attributes:
        number: The file's index in the job's input.
        name: The file's name, as bytes because it need not be valid Unicode.
        done: The lines in the range that an earlier split has finished out of order.
    """

    number: int
    name: bytes
    version: str
    stop_offset: int
    start: Position = Position()
    stop_line: int | None = None
    done: list[int] = []

    @property
    def file(self) -> str:
        return os.fsdecode(self.name)

    @property
    def size_bytes(self) -> int:
        return max(1, self.stop_offset - self.start.offset)

    @property
    def is_whole_file(self) -> bool:
        """Whether the file has been neither cut nor begun."""
        return not self.start.line and self.stop_line is None


class InputSplit(Struct, frozen=True):
    """One message of a direct job: ranges of the input, or the partitions of a map-reduce that are to be merged.

    Attributes:
        is_suspect: Whether it is a part of a split that has crashed workers.
        is_single: Whether it is such a part with only one message, and so cannot be narrowed down.
        evidence: The reason, if delivery has given the split up. The worker must then not call the function.
    """

    ranges: list[FileRange] = []
    partitions: list[int] = []
    is_suspect: bool = False
    is_single: bool = False
    evidence: str = ""

    @property
    def size_bytes(self) -> int:
        return sum(file_range.size_bytes for file_range in self.ranges)


class WrittenFile(Struct, frozen=True):
    """A file in the hidden directory of a sink. `id` replaces `{id}` in its final name, below `partition`."""

    sink: int
    name: str
    id: str
    schema: bytes | None = None
    partition: str = ""


class Slice(Struct, frozen=True, array_like=True):
    """One partition of a table, in a file of the hidden directory."""

    name: str
    start: int
    stop: int
    digest: bytes


class WrittenTable(Struct, frozen=True):
    """A table of a map-reduce, with a slice for each partition. Tables sort by `id` in the order of the input."""

    id: str
    slices: list[Slice]


def version_of(file: FileInfo) -> str:
    # An object store's listing can have more precise times than its answer about one object.
    return f"{file.size} bytes, {file.etag or file.written_at}"


def etag_in(version: str) -> str:
    """Return the ETag in the version of a file in a bucket."""
    return version.partition(", ")[2]


def has_version(file: FileInfo, version: str) -> bool:
    # Some object stores put an ETag in quote marks in one kind of answer, and not in another.
    return version_of(file).replace('"', "") == version.replace('"', "")

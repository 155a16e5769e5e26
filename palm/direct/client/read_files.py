"""Turns the answers of a direct job's workers into the records of its input files."""

from __future__ import annotations

from functools import cache, partial
from typing import Callable, Collection, Iterable

from palm.connectors.files.source.checksums import ReadFile, checksum_of
from palm.connectors.files.source.finished_files import FinishedFiles
from palm.connectors.files.storage.concurrency import BackgroundCall
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.core.text.printable import encodable
from palm.direct.messages import Answer
from palm.direct.splits import FileRange, has_version, version_of
from palm.ports.journal import Transaction


class ReadFiles:
    """The files of one run. `begun` has the names of those of which an earlier run has committed rows."""

    def __init__(
        self, location: Location, records: FinishedFiles, options: str, begun: Iterable[bytes], *, is_incremental: bool
    ) -> None:
        self._location = location
        self._records = records
        self._options = options
        self._is_incremental = is_incremental
        self._readable = set(begun)
        """The files that have, or may have, a row that could be read."""
        self._unreadable: set[str] = set()
        """The `FailedRow.file` of each row that could not."""
        self._recorded: set[FileInfo] = set()
        self._checksum_of = cache(self._compute_checksum)

    def start_checksums(self, files: list[FileInfo], must_stop: Callable[[], bool]) -> None:
        """Compute the checksums while the workers read, so that their answers seldom have to wait."""

        def compute_all() -> None:
            for file in files:
                if not must_stop():
                    self._checksum_of(file)

        if self._location.is_local:  # another filesystem may have only one connection
            BackgroundCall(compute_all)

    def on_answer(self, ranges: Iterable[FileRange], files: dict[bytes, FileInfo], answer: Answer) -> None:
        """Prepare for `to_write`. This may read the files, so the caller must not hold the job's lock."""
        for file in files.values():
            self._checksum_of(file)
        readable = answer.readable_files
        self._readable.update(one.name for one in ranges if readable is None or one.number in readable)
        self._unreadable.update(row.file for row in answer.failures if row.file and row.unreadable is not None)

    def to_write(
        self, files: dict[bytes, FileInfo], finished: Collection[bytes], rows: int
    ) -> Callable[[Transaction], None]:
        """Return the write for the commit of an answer. `files` are those of its split, and `rows` is its count."""
        read = []
        for name, file in files.items():
            if name in finished:
                has_failed = name not in self._readable and encodable(file.name) in self._unreadable
                read.append(ReadFile(file, self._checksum_of(file), self._options if has_failed else ""))
            elif not self._is_incremental and name in self._readable and file not in self._recorded:
                self._recorded.add(file)
                read.append(ReadFile(file, self._checksum_of(file)))
        if self._is_incremental:
            return partial(self._records.add, files=read, rows=rows)
        return partial(self._records.add_begun, files=read)

    def _compute_checksum(self, file: FileInfo) -> str:
        if not self._location.is_local:  # only the workers of a direct job download its files
            return checksum_of(self._location, file) if self._location.has_buckets or self._location.is_http else ""
        checksum = checksum_of(self._location, file)
        current = self._location.file_info(file.name)  # the workers read only the listed version
        return checksum if current is not None and has_version(current, version_of(file)) else ""

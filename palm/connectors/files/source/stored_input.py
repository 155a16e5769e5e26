"""What the journal knows about the files that any job has read, for a comparison with a new listing.

A file usually has a record (`finished_files.py`). Jobs of releases up to 0.16.0 have them only if they are incremental,
so the position of an ordinary job and the plan of a direct one stand in for missing records.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from functools import partial
from typing import Any, Callable, Sequence

import msgspec

from palm.connectors.files.job_files import url_in
from palm.connectors.files.source.checksums import checksum_of, has_same_content
from palm.connectors.files.source.current_files import History
from palm.connectors.files.source.file_source import NO_MORE_FILES, Position, content_version, files_checksum
from palm.connectors.files.source.finished_files import FinishedFiles
from palm.connectors.files.source.full_paths import infer_root, root_of
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.named_jobs.azure_containers import without_container
from palm.named_jobs.connector import IS_NEW
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.merge.feed import FeedPosition
from palm.named_jobs.stored_records import DirectRecord, FinishedFile, RecordKind
from palm.ports.journal import Transaction


class _PlannedFile(msgspec.Struct):
    """The fields of a direct job's `FileRange` that describe a whole file."""

    name: bytes
    version: str
    stop_offset: int


class StoredInput:
    """The files of one source of a job, by the names that they have in `location`."""

    def __init__(self, location: Location, job: int, source_index: int, tx: Transaction) -> None:
        query = "SELECT source, position, updated_at, is_read FROM palm_jobs WHERE id = ?"
        [(source, position, self._updated_at, self._is_read)] = tx.execute(query, [job]) or [("", "null", 0, 0)]
        self._location = location
        self._url = url_in(source)
        self._is_incremental = self._url is not None and ", incremental=True" in source
        self.is_merged: bool = source.startswith("Merge(")
        self._saved = _decode_position(json.loads(position), source_index if self.is_merged else None)
        planned = JobRecords(job, RecordKind.DIRECT).get(tx, (DirectRecord.FILES, b""))
        files = msgspec.msgpack.decode(planned, type=list[_PlannedFile]) if planned else []
        self._planned = {os.fsdecode(file.name): file for file in files if file.version}
        self._records = FinishedFiles(job, source_index)
        self._records.load(tx)
        self._root = root_of(location)
        names = self._records.listed_names() or list(self._planned) or [self._saved.file]
        self._own_root = infer_root(self._url, names) if self._url else None

    def find_changed(self, listing: Sequence[FileInfo]) -> list[tuple[str, str]]:
        """Return the name of each file that the finished job has not read as it is now, and what has happened to it."""
        changes, unknown = [], []
        for file in listing:
            known = self._record_of(file)
            if known is None:
                unknown.append(file)
            elif has_same_content(known, file, partial(checksum_of, self._location)) is False:
                changes.append((file.name, "has changed"))
        return sorted(changes + self._compare_with_position(unknown, listing))

    def find_read(self, listing: Sequence[FileInfo], compute_checksum: Callable[[FileInfo], str]) -> list[FileInfo]:
        """Return the files of which the job has certainly read rows, with their present content."""
        saved, read = self._saved, []
        has_same_url = self._url == without_container(self._location.url) and not self._is_incremental
        earlier = [file for file in listing if file.name < saved.file]
        has_same_earlier = has_same_url and files_checksum(earlier) == saved.earlier_checksum
        for file in listing:
            if (known := self._record_of(file)) is not None:
                is_read = not known.failed_options and has_same_content(known, file, compute_checksum)
            elif self._own_name(file) == saved.file:
                is_read = bool(file.changed_at) and saved.version.startswith(f"{content_version(file)} ")
            else:
                is_read = has_same_earlier and file.name < saved.file and 0 < file.changed_at <= saved.listed_at
            if is_read:
                read.append(file)
        return read

    def has_record(self, name: str) -> bool:
        """Whether the job has read rows of a file with this name, whatever its content."""
        return self._record_of(FileInfo(name, None, 0)) is not None

    def has_begun(self, file: FileInfo) -> bool:
        return file.name <= self._saved.file or self._record_of(file) is not None

    def unfinished_names(self) -> set[str]:
        """Return the names of the files that may be partly read, among others."""
        return {self._saved.file, *self._planned} - {""}

    def _own_name(self, file: FileInfo) -> str | None:
        """Return the name that a file has below the job's own root."""
        path = self._root + file.name
        return path.removeprefix(self._own_root) if self._own_root and path.startswith(self._own_root) else None

    def _record_of(self, file: FileInfo) -> FinishedFile | None:
        name = self._own_name(file)
        if self._is_incremental:  # its full paths are the files of the jobs that it continues
            return None if name is None else self._records.get(name)
        known = self._records.get_by_path(self._root + file.name)
        if known is None and self._is_read and (planned := self._planned.get(name or "")):
            size = None if file.size is None else planned.stop_offset
            return FinishedFile(size, size, planned.version.partition(", ")[2].strip('"'))
        return known

    def _compare_with_position(self, unknown: list[FileInfo], listing: Sequence[FileInfo]) -> list[tuple[str, str]]:
        """Like `find_changed`, for the files without a record."""
        saved = self._saved
        if self._planned:
            return [(file.name, IS_NEW) for file in unknown]
        if not saved.file:  # no file had a row, or a subclass has its own position
            return [(file.name, IS_NEW) for file in unknown if file.changed_at > self._updated_at]
        has_all_records = len(self._records) > saved.earlier_files
        # The position ends before empty files, and wherever a subclass has stopped reading.
        changes = [
            (file.name, IS_NEW)
            for file in unknown
            if (file.name > saved.file and (saved.mark == NO_MORE_FILES or file.changed_at > saved.listed_at))
            or (file.name < saved.file and has_all_records)
        ]
        if any(file.name == saved.file and not saved.version.startswith(f"{file.size} ") for file in unknown):
            changes.append((saved.file, "has changed"))
        earlier = [file for file in listing if file.name < saved.file]
        if not has_all_records and files_checksum(earlier) != saved.earlier_checksum:
            newer = [file.name for file in unknown if file.name < saved.file and file.changed_at > saved.listed_at]
            if newer or len(earlier) >= saved.earlier_files:  # otherwise, files were only removed
                changes += [(name, "is new or has changed") for name in newer or [f"a file before {saved.file}"]]
        return changes


def load_history(location: Location, job: int, source_index: int, tx: Transaction) -> History:
    """Return the files that one source of an incremental job has read."""
    records = FinishedFiles(job, source_index, root=root_of(location))
    records.load(tx)
    finished, stored = set(records.listed_names()), StoredInput(location, job, source_index, tx)
    return History(finished, finished | stored.unfinished_names(), stored.is_merged)


def _decode_position(stored: Any, merge_index: int | None) -> Position:
    """Return an empty position if the job has none, or if another source has wrapped it."""
    with suppress(TypeError, AttributeError, IndexError):
        if merge_index is not None:
            stored = FeedPosition(*list(stored.values())[merge_index]).position
        return Position(**stored)
    return Position()

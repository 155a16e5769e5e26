"""The files that a direct job reads, and what follows from each difference between them and a new listing."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass, field
from typing import Collection, Mapping, Sequence

from msgspec.structs import replace

from palm.connectors.files.source.checksums import ReadFile
from palm.connectors.files.source.current_files import check_not_vacuumed
from palm.connectors.files.source.empty_listing import check_empty_listing
from palm.connectors.files.source.finished_files import REMEDY, ChangedFile, Comparison, FindRepeated, FinishedFiles
from palm.connectors.files.source.partitions import Partitions
from palm.connectors.files.storage.locations import FileInfo, Location, error_text, split_compression
from palm.direct.splits import FileRange, InputSplit, has_version, version_of
from palm.errors import ConnectorError, JobChanged
from palm.ports.journal import Transaction

MAX_RESTARTS = 3
"""How often one run begins a file again that has changed. A file that is still being written would never end."""

Pending = Mapping[bytes, Sequence[FileRange]]
"""The ranges that are left of each unfinished file, by its name."""


@dataclass(slots=True)
class InputChange:
    """The consequences of a listing, which belong in one commit.

    Attributes:
        dropped: The names of the files whose pending ranges are void.
        added: The files to read from their beginning.
        failures: For an incremental job, the changes that each count as a failed message.
        given_up: For the same, the partly read files that now count as finished.
        records: For the same, see `Comparison.records`.
    """

    dropped: set[bytes] = field(default_factory=set)
    added: list[FileRange] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    failures: list[ChangedFile] = field(default_factory=list)
    given_up: list[FileInfo] = field(default_factory=list)
    records: dict[bytes, bytes | None] = field(default_factory=dict)


class InputFiles:
    """The input of a job, as one range for each whole file. An incremental job has `finished`, and keeps only the files
    of its current run here.

    A file without a version counts as new when it is listed again. It stays for the sake of its number, which decides
    the order of a map-reduce's values.

    Attributes:
        text_columns: See `Partitions`.
        total_bytes: The size of the files.
    """

    def __init__(self, location: Location, stored: list[FileRange], finished: FinishedFiles | None) -> None:
        self.text_columns: set[str] = set()
        self.total_bytes = 0
        self.is_in_bucket = location.has_buckets
        self.known_directories = location.known_directories
        self._location = location
        self._finished = finished
        self._files = {file.name: file for file in stored}
        self._next_number = max((file.number for file in stored), default=-1) + 1
        self._listed: dict[bytes, FileInfo] = {}
        self._restarts = Counter[bytes]()

    @property
    def files(self) -> list[FileRange]:
        """The files as the journal stores them."""
        return list(self._files.values())

    def runs_to_end(self, split: InputSplit) -> bool:
        """Whether a worker may keep a split beyond its time, because the rest would be slow to continue."""
        if split.partitions or self._location.is_http:
            return True
        return any(split_compression(file_range.file)[1] for file_range in split.ranges)

    # -- listings -----------------------------------------------------------------------------------------------------

    def begin_run(
        self,
        listing: list[FileInfo],
        pending: Pending,
        options: str,
        find_repeated: FindRepeated,
        *,
        accepts_new_files: bool,
    ) -> InputChange:
        """Compare the job's files with the listing at the start of a run. See also `FinishedFiles.compare`.

        Raises JobChanged if the job cannot continue, and ConnectorError if the path is probably wrong.
        """
        change = InputChange()
        if self._finished is None:
            check_not_vacuumed(self._location, listing, lambda name: self._is_unread(os.fsencode(name), pending))
        if not listing:
            self._check_empty_listing(pending)
        if self._finished is not None:
            comparison = self._finished.compare(
                listing,
                self._location,
                options,
                lambda files: find_repeated([file for file in files if os.fsencode(file.name) not in pending]),
            )
            listing = self._without_finished(comparison, pending, change)
        self._listed = _by_name(listing)
        new_names = [name for name in self._listed if not self._is_known(name)]
        for file in self.files:
            if file.name in pending:
                self._compare_unfinished(file, pending[file.name], change)
            elif file.version and self._finished is None:
                self._check_finished(file)
        if accepts_new_files:
            for name in new_names:
                self._add(name, change)
        self._count_bytes()
        if self._finished is None:
            self.text_columns = Partitions([file.file for file in self.files if file.version]).text_columns
        return change

    def list_again(self) -> list[FileInfo]:
        try:
            return self._location.list_input()
        except Exception as error:  # every filesystem has its own exceptions
            raise ConnectorError(f"{self._location.url} cannot be read: {error_text(error)}") from error

    def compare_during_run(self, listing: list[FileInfo], pending: Pending) -> InputChange:
        """Compare some unfinished files with a listing, after a worker has seen another version of one."""
        change = InputChange()
        check_not_vacuumed(self._location, listing, lambda name: os.fsencode(name) in pending)
        if not listing:
            self._check_empty_listing(pending)
        listed = _by_name(listing)
        for name, ranges in pending.items():
            file = self._files[name]
            if name in listed:
                self._listed[name] = listed[name]
            elif self._finished is None and not has_begun(ranges):
                raise self._changed(file, "was removed", "restore it, or run the job again to continue without it")
            else:
                self._listed.pop(name, None)
            self._compare_unfinished(file, ranges, change)
        self._count_bytes()
        return change

    def forget(self, names: Collection[bytes]) -> None:
        """Let the next run take these files for new ones."""
        for name in names:
            self._files[name] = replace(self._files[name], version="")

    def _is_known(self, name: bytes) -> bool:
        return name in self._files and bool(self._files[name].version)

    def _is_unread(self, name: bytes, pending: Pending) -> bool:
        return name in pending or not self._is_known(name)

    def _add(self, name: bytes, change: InputChange) -> None:
        if name in self._files:
            number = self._files[name].number
        else:
            number = self._next_number
            self._next_number += 1
        info = self._listed[name]
        self._files[name] = FileRange(number, name, version_of(info), info.size or 0)
        change.added.append(self._files[name])

    def _count_bytes(self) -> None:
        self.total_bytes = sum(file.size_bytes for file in self._files.values() if file.version)

    # -- files that differ --------------------------------------------------------------------------------------------

    def _check_finished(self, file: FileRange) -> None:
        """A finished file may vanish, or get another time stamp, as in an ordinary job."""
        info = self._listed.get(file.name)
        if info is not None and (info.size or 0) != file.stop_offset:
            raise self._changed(file, "has changed", "restore it")

    def _compare_unfinished(self, file: FileRange, ranges: Sequence[FileRange], change: InputChange) -> None:
        info = self._listed.get(file.name)
        if info is not None and has_version(info, file.version):
            return
        change.dropped.add(file.name)
        if has_begun(ranges):
            self._give_up(file, info, change)
        elif info is None:
            self.forget([file.name])
            change.warnings.append(f"{file.file} in {self._location.url} was removed before the job had read it")
        else:
            self._restart(file, change)

    def _give_up(self, file: FileRange, info: FileInfo | None, change: InputChange) -> None:
        """Deal with a file of which some rows are committed, and whose other rows cannot be found any more."""
        event = "was removed" if info is None else "has changed"
        if self._finished is None:
            raise self._changed(file, event, "restore it")
        reason = (
            f"{file.file} in {self._location.url} {event} after the job had read a part of it, so the rest is not "
            f"read: to load it, {REMEDY}"
        )
        change.failures.append(ChangedFile(file.file, reason))
        # With a size that no file has, a removed file is reported if it comes back, and its rows are not repeated.
        change.given_up.append(info or FileInfo(file.file, None, 0))

    def _restart(self, file: FileRange, change: InputChange) -> None:
        self._restarts[file.name] += 1
        if self._restarts[file.name] <= MAX_RESTARTS:
            self._add(file.name, change)
        elif self._finished is None:
            raise self._changed(file, "has kept changing", "run the job again when it is complete")
        else:
            self.forget([file.name])
            change.warnings.append(f"{file.file} in {self._location.url} keeps changing, and is left to the next run")

    def _changed(self, file: FileRange, event: str, remedy: str) -> JobChanged:
        return JobChanged(f"{file.file} in {self._location.url} {event} since the job listed it: {remedy}")

    def _check_empty_listing(self, pending: Pending) -> None:
        """Raise an error if a wrong path or a missing volume is the likely reason why no file matches."""
        if pending and self._finished is None:
            raise self._changed(self._files[next(iter(pending))], "was removed", "restore it")
        has_files = any(file.version for file in self._files.values())
        if has_files and self._finished is None:
            return  # all of them are finished
        known_file = next((file.file for file in self._files.values()), "")
        progress = f"the job has not finished {self._location.url}" if pending else None
        check_empty_listing(self._location, known_file, is_new=not has_files and not self._finished, progress=progress)

    # -- incremental jobs ---------------------------------------------------------------------------------------------

    def _without_finished(self, comparison: Comparison, pending: Pending, change: InputChange) -> list[FileInfo]:
        change.failures += comparison.changed
        change.warnings += comparison.warnings
        change.records = comparison.records
        self.text_columns = comparison.text_columns
        if self._files and not pending:  # the last run is complete, and only its highest number is still needed
            last = max(self._files.values(), key=lambda file: file.number)
            self._files = {last.name: replace(last, version="")}
        return comparison.new

    def info_of(self, name: bytes) -> FileInfo:
        return self._listed[name]

    def write_change(self, change: InputChange, tx: Transaction) -> None:
        if self._finished is not None:
            self._finished.save(tx, change.records)
            self._finished.add(tx, list(map(ReadFile, change.given_up)))


def _by_name(listing: list[FileInfo]) -> dict[bytes, FileInfo]:
    return {os.fsencode(info.name): info for info in listing}


def has_begun(ranges: Sequence[FileRange]) -> bool:
    """Whether any row of a file is missing from its pending ranges."""
    next_line: int | None = 0
    for file_range in sorted(ranges, key=lambda file_range: file_range.start.line):
        if file_range.start.line != next_line or file_range.done:
            return True
        next_line = file_range.stop_line
    return next_line is not None

"""The files that a direct job reads, and how they compare with a new listing."""

from __future__ import annotations

import os
from typing import Collection

from msgspec.structs import replace

from palm.connectors.files.locations import FileInfo, Location, error_text, split_compression
from palm.connectors.files.partitions import Partitions
from palm.direct.splits import FileRange, Split, has_version, version_of
from palm.errors import ConnectorError, JobChanged


class InputFiles:
    """The input of a job, as one range for each whole file.

    Attributes:
        files: The files that the job has listed.
        text_columns: See `Partitions`.
    """

    def __init__(self, location: Location, stored: list[FileRange]) -> None:
        self._location = location
        self._numbers = {file.name: file.number for file in stored}
        self.files = [file for file in stored if file.version]  # see `without_versions`
        self.text_columns: set[str] = set()
        self.total_bytes = 0
        self.is_in_bucket = location.has_buckets

    def add(self, new_files: list[FileRange]) -> None:
        """Add files from `compare`. Raises ConnectorError if the job then has none."""
        self.files += new_files
        if not self.files:
            raise self._no_match()
        self.total_bytes = sum(file.size_bytes for file in self.files)
        self.text_columns = Partitions([file.file for file in self.files]).text_columns

    def runs_to_end(self, split: Split) -> bool:
        """Whether a worker may keep a split beyond its time, because the rest would be slow to continue."""
        if split.partitions or self._location.is_http:
            return True
        return any(split_compression(file_range.file)[1] for file_range in split.ranges)

    def list_files(self) -> dict[bytes, FileInfo]:
        try:
            return {os.fsencode(info.name): info for info in self._location.matches()}
        except Exception as error:  # every filesystem has its own exceptions
            raise ConnectorError(f"{self._location.url} cannot be read: {error_text(error)}") from error

    def compare(self, listed: dict[bytes, FileInfo], unfinished: Collection[bytes]) -> list[FileRange]:
        """Return the new files of a listing. Raises JobChanged if a file has changed, or is gone before it has been
        read.
        """
        for file in self.files:
            info = listed.get(file.name)
            if info is None and file.name in unfinished:
                raise self._changed(file, "was removed")
            if info is not None and not has_version(info, file.version):
                raise self._changed(file, "has changed")
        known = {file.name for file in self.files}
        new_names = [name for name in listed if name not in known]
        first_number = max(self._numbers.values(), default=-1) + 1
        new_files = []
        for number, name in enumerate(new_names, first_number):
            info = listed[name]
            new_files.append(FileRange(self._numbers.get(name, number), name, version_of(info), info.size or 0))
        return new_files

    def without_versions(self, names: Collection[bytes]) -> list[FileRange]:
        """Return the files for the journal, such that the next run takes those with these names for new ones.

        They keep their numbers, because those decide the order of a map-reduce's values.
        """
        return [replace(file, version="") if file.name in names else file for file in self.files]

    def _changed(self, file: FileRange, change: str) -> JobChanged:
        return JobChanged(f"{file.file} in {self._location.url} {change} since the job listed it: restore it")

    def _no_match(self) -> ConnectorError:
        text = f"no file matches {self._location.url}"
        if missing := self._location.missing_parent():
            text += f", because {missing} does not exist"
        return ConnectorError(text)

"""Names the record files of a sink's folder, and tells the files of PALM's jobs from all others by their names."""

from __future__ import annotations

import glob
import os
import posixpath
import re
from itertools import islice
from typing import Iterable, Iterator, Sequence
from urllib.parse import quote

from palm.connectors.files.formats.readers import format_of
from palm.connectors.files.sink.partitioning import escape
from palm.connectors.files.storage.locations import Location, split_compression
from palm.connectors.files.storage.s3_requests import list_pages
from palm.errors import ResultRejected

MAX_NAME_BYTES = 255
_MAX_LEVELS = 8
"""How deep to look into Hive's folders for a warning. Symbolic links could form a cycle."""
_SAMPLE_NAMES = 1000
"""How many names of each level to look at for that warning. S3 lists this many in one request."""

_UNSAFE_IN_NAME = re.compile(r"[\x00-\x1f%\\]|(?:^|(?<=/))[./]|/$")
"""Matches the characters in an id that must be escaped in a file name. Without escaping, an id could produce a path
outside the output directory, a hidden file, or the same file name as another id.
"""
_OUTPUT_ID = r"(?:[3-9][0-9]{11}|000[0-9]{9})[ab]*"
"""Matches a commit's number. It counts 5 ms since 1970, or commits in 0.3.0, so it is never like 202612301200."""
_ATTEMPT_ID = r"[0-9]{7,}-[0-9]{11,}-[0-9]{4,}-[0-9a-f]{8}"
_DATED_NAME = r"(?:19|20)[0-9]{6}-000[0-9]{9}"
"""Matches a date followed by a counter, as in BigQuery's exports."""
_FILE_ID = rf"(?P<id>(?!{_DATED_NAME})[0-9a-f]{{8}}-(?:{_OUTPUT_ID}|{_ATTEMPT_ID}))"
"""Matches what an ordinary or a direct job puts in the place of `{id}`."""
_ANY_FILE_ID = re.compile(rf"(?<![0-9a-f]){_FILE_ID}(?![0-9a-z])")


class FolderLayout:
    """The names that a path with `{id}` gives to record files, relative to the root of its `Location`."""

    def __init__(self, location: Location, partition_by: Sequence[str]) -> None:
        self._location = location
        self.folder_url = location.url.partition("{id}")[0].rpartition("/")[0]
        self._columns = [escape(column) for column in partition_by]
        directory, slash, self._base = location.pattern.rpartition("/")
        self._directory = directory + slash
        self._partition = re.compile("".join(f"{re.escape(column)}=[^/]+/" for column in self._columns))
        shape = f"{re.escape(self._directory)}{self._partition.pattern}{re.escape(self._base)}"
        self._shape = _with_ids(shape)
        self._top_shape = _with_ids(re.escape(location.pattern.partition("/")[0]))

    def name_for(self, id: str, partition: str) -> str:
        """Return the name of a file. Raises ResultRejected if the id or the partition cannot be in it."""
        if not self._partition.fullmatch(partition):
            raise ResultRejected(f"{partition!r:.80} is not a partition of {self._location.url}")
        directory, slash, base = file_name_for(self._location.pattern, id).rpartition("/")
        return f"{directory}{slash}{partition}{base}"

    def is_job_file(self, name: str) -> bool:
        """Whether the name has exactly the shape that a job with this path and these columns writes."""
        return self._shape.fullmatch(name) is not None

    def partition_of(self, name: str) -> str:
        """Return the partition of a name from `name_for`."""
        return "".join(f"{folder}/" for folder in name.split("/")[-1 - len(self._columns) : -1])

    def glob_for(self, token: str) -> str:
        """Return a glob for the files of one job."""
        partition = "".join(f"{glob.escape(column)}=*/" for column in self._columns)
        return (glob.escape(self._directory) + partition + glob.escape(self._base)).replace("{id}", f"{token}-*")

    def list_data_files(self) -> list[str]:
        """Return the record files that a reader of the folder gets: those at its top, and those in Hive's folders.

        Other directories are left out, because the folder may be as large as a home directory.
        """
        location = self._location
        columns = {name.partition("=")[0] for name in location.names_in("") if "=" in name and name[0] != "."}
        patterns = ["*", *(f"{glob.escape(column)}=*/**" for column in sorted(columns))]
        if self._directory or self._base.startswith("."):
            patterns.append(self.glob_for("*"))
        names = {file.name for pattern in patterns for file in location.matches(pattern)}
        return sorted(name for name in names if self.is_job_file(name) or format_of(split_compression(name)[0]))

    def list_job_files(self) -> Iterator[str]:
        """Yield the files that have the shape of this sink's."""
        return filter(self.is_job_file, (file.name for file in self._location.matches(self.glob_for("*"))))

    def find_other_job(self, token: str) -> str | None:
        """Return another job's file in a folder without partitions. Every job asks, so this stops at the first one."""
        pattern = self._location.pattern
        skipped_tokens = {token}
        for name in _list_names(self._location, "", prefix=pattern.partition("{id}")[0]):
            match = self._top_shape.fullmatch(name)
            if match is None or (other_token := match["id"].partition("-")[0]) in skipped_tokens:
                continue
            file = pattern.replace("{id}", match["id"])
            if file == name or self._location.exists(file):
                return file
            skipped_tokens.add(other_token)  # that job gives the files in its directories another name
        return None

    def find_other_layout(self) -> str | None:
        """Return a file of a job that has partitioned the folder differently, if the first Hive folders show one."""
        directory = ""
        for _ in range(_MAX_LEVELS):
            names = list(islice(_list_names(self._location, directory), _SAMPLE_NAMES))
            if _columns_in(directory) != self._columns and (name := next(filter(_ANY_FILE_ID.search, names), None)):
                return directory + name
            folder = min((name for name in names if "=" in name and not name.startswith(".")), default=None)
            if folder is None:
                return None
            directory += f"{folder}/"
        return None


def _with_ids(shape: str) -> re.Pattern[str]:
    """Compile an expression in which each escaped `{id}` stands for the same id."""
    first, _, rest = shape.partition(re.escape("{id}"))
    return re.compile(first + _FILE_ID + rest.replace(re.escape("{id}"), "(?P=id)"))


def _list_names(location: Location, directory: str, prefix: str = "") -> Iterable[str]:
    """Return the names in a directory. Those that do not begin with `prefix` may be left out."""
    if location.is_s3:
        return _list_s3_lazily(location, directory + prefix)
    if not location.is_local:
        return location.names_in(directory.rstrip("/"))
    try:
        return os.listdir(location.root + directory)  # fsspec would ask for the details of each file
    except NotADirectoryError:
        return []


def _list_s3_lazily(location: Location, prefix: str) -> Iterator[str]:
    for page in list_pages(location.fs, location.root + prefix, Delimiter="/"):
        yield from (posixpath.basename(folder["Prefix"][:-1]) for folder in page.get("CommonPrefixes", []))
        yield from (posixpath.basename(file["Key"]) for file in page.get("Contents", []))


def _columns_in(directory: str) -> list[str]:
    return [folder.partition("=")[0] for folder in directory.split("/")[:-1]]


def file_name_for(pattern: str, id: str) -> str:
    """Replace `{id}` in a sink's pattern. Raises ResultRejected if the id cannot be in a file name."""
    safe = _UNSAFE_IN_NAME.sub(lambda match: "%2E" if match[0] == "." else quote(match[0], safe=""), id)
    name = pattern.replace("{id}", safe)
    if not safe or max(len(part.encode()) for part in name.split("/")) > MAX_NAME_BYTES:
        raise ResultRejected(f"the id {id!r:.80} is empty or too long for a file name")
    return posixpath.normpath(name)

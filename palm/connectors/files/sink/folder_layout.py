"""Names the record files of a sink's folder, and tells the files of PALM's jobs from all others by their names."""

from __future__ import annotations

import glob
import os
import posixpath
import re
from contextlib import suppress
from itertools import islice
from typing import Any, Collection, Iterable, Iterator, Sequence
from urllib.parse import quote

from palm.connectors.files.formats.format_table import format_of
from palm.connectors.files.job_files import ANY_FILE_ID, FILE_ID, folder_of
from palm.connectors.files.sink.partitioning import escape
from palm.connectors.files.storage.locations import Location, split_compression
from palm.connectors.files.storage.s3_requests import list_pages
from palm.errors import ResultRejected

MAX_NAME_BYTES = 255
_MAX_LEVELS = 8
"""How deep to look into Hive's folders for a warning. Symbolic links could form a cycle."""
_SAMPLE_NAMES = 1000
"""How many names of each level to look at on S3, which lists this many in one request."""

_UNSAFE_IN_NAME = re.compile(r"[\x00-\x1f%\\]|(?:^|(?<=/))[./]|/$")
"""Matches the characters in an id that must be escaped in a file name. Without escaping, an id could produce a path
outside the output directory, a hidden file, or the same file name as another id.
"""


class FolderLayout:
    """The names that a path with `{id}` gives to record files, relative to the root of its `Location`."""

    def __init__(self, location: Location, partition_by: Sequence[str]) -> None:
        self._location = location
        self.folder_url = folder_of(location.url)
        self._columns = [escape(column) for column in partition_by]
        directory, slash, self._base = location.pattern.rpartition("/")
        self._directory = directory + slash
        self.has_id_directories = bool(slash)
        self._partition = re.compile("".join(f"{re.escape(column)}=[^/]+/" for column in self._columns))
        shape = f"{re.escape(self._directory)}{self._partition.pattern}{re.escape(self._base)}"
        self._shape = _with_ids(shape)
        self._top_shape = _with_ids(re.escape(location.pattern.partition("/")[0]))
        self._top_names: list[str] | None = None
        """The names at the top of the folder, if `find_other_layout` has listed them."""
        self._top_page: dict[str, Any] | None = None

    def name_for(self, id: str, partition: str) -> str:
        """Return the name of a file. Raises ResultRejected if the id or the partition cannot be in it."""
        if not self._partition.fullmatch(partition):
            raise ResultRejected(f"{partition!r:.80} is not a partition of {self._location.url}")
        directory, slash, base = file_name_for(self._location.pattern, id).rpartition("/")
        return f"{directory}{slash}{partition}{base}"

    def is_job_file(self, name: str) -> bool:
        """Whether the name has exactly the shape that a job with this path and these columns writes."""
        return self._shape.fullmatch(name) is not None

    def token_of(self, name: str) -> str | None:
        """Return the token of the job that has written a file, or None unless the name has this sink's shape."""
        match = self._shape.fullmatch(name)
        return match["token"] if match else None

    def output_id_of(self, name: str) -> str | None:
        """Return the id of the output that a file holds, or None unless the name has this sink's shape."""
        match = self._shape.fullmatch(name)
        return match["id"].removeprefix(f"{match['token']}-") if match else None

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

    def find_other_job(self, own_tokens: Collection[str]) -> str | None:
        """Return another job's file in a folder without partitions. Every job asks, so this stops at the first one."""
        pattern = self._location.pattern
        skipped_tokens = set(own_tokens)
        for name in self.list_names("", prefix=pattern.partition("{id}")[0]):
            match = self._top_shape.fullmatch(name)
            if match is None or (other_token := match["token"]) in skipped_tokens:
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
            names = self._sample_names(directory)
            if not directory:
                self._top_names = names
            if _columns_in(directory) != self._columns and (name := next(filter(ANY_FILE_ID.search, names), None)):
                return directory + name
            folder = min((name for name in names if _is_hive_folder(name)), default=None)
            if folder is None:
                return None
            directory += f"{folder}/"
        return None

    def sample_other_parquet_files(self, token: str) -> Iterator[str]:
        """Yield another job's Parquet file from the first partition, and then from the last, if they have any.

        That is enough for the later of two jobs, if it asks before it writes. The first partition may be archived.
        """
        listings = {} if self._top_names is None else {"": self._top_names}

        def search(directory: str, is_reversed: bool) -> Iterator[str | None]:
            """Yield a file or None for each directory that is not empty and has no partitions."""
            if directory not in listings:
                listings[directory] = self._sample_names(directory)
            names = sorted(listings[directory], reverse=is_reversed)
            others = [directory + name for name in names if token not in name]
            yield from filter(self._is_parquet_of_job, others)
            folders = list(filter(self._is_searched_folder, others))
            if names and not folders:
                yield None
            for folder in folders:
                yield from search(f"{folder}/", is_reversed)

        for is_reversed in (False, True):
            if name := next(search("", is_reversed), None):
                yield name

    def _is_parquet_of_job(self, name: str) -> bool:
        if self.is_job_file(name):
            return True
        return name.endswith(".parquet") and ANY_FILE_ID.search(posixpath.basename(name)) is not None

    def _is_searched_folder(self, path: str) -> bool:
        depth = path.count("/")
        if depth < self._directory.count("/"):
            return depth > 0 or self._top_shape.fullmatch(path) is not None
        return depth < _MAX_LEVELS and _is_hive_folder(posixpath.basename(path)) and not format_of(path)

    def keep_top(self) -> bool:
        """On S3, list the folder's first page, which `list_names` uses until `forget_top`. Returns whether it could."""
        if self._location.is_s3:
            with suppress(OSError):  # credentials may allow only writing
                self._top_page = next(_list_level(self._location, ""))
        return self._top_page is not None

    def forget_top(self) -> None:
        self._top_page = None

    def _list_pages(self, directory: str, prefix: str) -> Iterator[dict[str, Any]]:
        first = None if directory else self._top_page
        if first is None or prefix and first.get("IsTruncated"):
            yield from _list_level(self._location, directory + prefix)
            return
        yield first
        if first.get("IsTruncated"):
            yield from _list_level(self._location, "", ContinuationToken=first["NextContinuationToken"])

    def list_names(self, directory: str, prefix: str = "") -> Iterable[str]:
        """Return the names in a directory. Those that do not begin with `prefix` may be left out."""
        location = self._location
        if location.is_s3:
            return _names_in(self._list_pages(directory, prefix))
        if not location.is_local:
            return location.names_in(directory.rstrip("/"))
        try:
            return os.listdir(location.root + directory)  # fsspec would ask for the details of each file
        except (NotADirectoryError, FileNotFoundError):
            return []

    def _sample_names(self, directory: str) -> list[str]:
        return list(islice(self.list_names(directory), _SAMPLE_NAMES if self._location.is_s3 else None))


def _with_ids(shape: str) -> re.Pattern[str]:
    """Compile an expression in which each escaped `{id}` stands for the same id."""
    first, _, rest = shape.partition(re.escape("{id}"))
    return re.compile(first + FILE_ID + rest.replace(re.escape("{id}"), "(?P=id)"))


def _is_hive_folder(name: str) -> bool:
    return "=" in name and not name.startswith(".")


def _list_level(location: Location, prefix: str, **parameters: str) -> Iterator[dict[str, Any]]:
    return list_pages(location.fs, location.root + prefix, Delimiter="/", **parameters)


def _names_in(pages: Iterable[dict[str, Any]]) -> Iterator[str]:
    for page in pages:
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

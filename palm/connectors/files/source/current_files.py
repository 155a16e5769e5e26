"""Chooses the files of a listing that hold a source's rows: those of one version of each Delta table, and the other
files outside of folders such as `_impala_insert_staging`.

The journal keeps the files of each version, so an interrupted run continues with them whatever the log says by then.
"""

from __future__ import annotations

import os
import posixpath
import re
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from typing import Callable, Iterator, NamedTuple, Sequence

import msgspec
from msgspec.structs import replace

from palm.connectors.files.source.delta_log import DeltaLog
from palm.connectors.files.storage.locations import FileInfo, Location, error_text
from palm.connectors.files.storage.table_folders import DELTA, ICEBERG, Snapshot, find_tables
from palm.errors import BadRequest, ConnectorError, JobChanged
from palm.named_jobs.connector import IS_NEW
from palm.named_jobs.data_warnings import DataWarnings

_NOTE = "table versions"
_UNDERSCORE_FOLDER = re.compile(r"(?<![^/])_[^/=]*(?=/)")
"""Matches a folder whose name begins with an underscore, unless it is a partition such as `_year=2024`."""
_PARTITIONS = re.compile(r"(?:(?<=/)[^/]+=[^/]*/)*$")


class History(NamedTuple):
    """The names of the files that an incremental job has finished, and of those that it has at least begun.

    `is_merged` means that the job has other sources too.
    """

    finished: set[str]
    begun: set[str]
    is_merged: bool


class _Stored(msgspec.Struct):
    """The snapshots by their tables' paths. `is_old` means that release 0.16.0 began the job, with every data file."""

    snapshots: dict[bytes, Snapshot] = {}
    is_old: bool = False


class CurrentFiles:
    """One source's choice of files. `notes` has that of its earlier runs, which counts only if the source has begun.

    Attributes:
        refusal: Why an incremental job cannot follow a table. Its run gets no new files of that table, and must raise
            this at its end, so that it can still send its unfinished messages and queued retries.
    """

    def __init__(self, location: Location, notes: DataWarnings, source_index: int, *, has_begun: bool) -> None:
        self._location, self._notes, self._subject = location, notes, f"{source_index} {location.key}"
        self._stored = _Stored(is_old=has_begun)
        if has_begun and (note := notes.load_note(_NOTE, self._subject)):
            self._stored = msgspec.msgpack.decode(note, type=_Stored)
        self._tables: set[tuple[str, str]] = set()
        self.refusal: JobChanged | None = None

    def choose(self, listing: list[FileInfo], load_history: Callable[[], History] | None = None) -> list[FileInfo]:
        """Return the files to read, and make `location.list_input` agree. An incremental job passes `load_history`.

        Raises BadRequest for a table that cannot be read, and JobChanged if an incremental job cannot follow one.
        """
        location, snapshots = self._location, self._stored.snapshots
        if self._stored.is_old and load_history is None:
            return listing
        with _reading(location):
            self._tables = _find_tables(location, listing)
            if not self._stored.is_old:
                self._refuse_other_formats(listing)
            folders = self._delta_folders()
            history = load_history() if load_history and (folders or snapshots) else None
            for folder in folders:
                log, old = DeltaLog(location, folder), snapshots.get(os.fsencode(folder))
                if old is None:
                    snapshots[os.fsencode(folder)] = self._load_first(folder, log, history)
                elif history and history.finished.issuperset(map(os.fsdecode, old.files)):
                    snapshots[os.fsencode(folder)] = self._advance(folder, log, old)
            if self.refusal and history and history.is_merged:  # a join must not go on without one of its sources
                raise self.refusal
            location.snapshots, location.filter_input = list(snapshots.values()), self._filter
            if _find_missing(location, listing):  # a commit may have followed the listing
                listing = location.matches()
        if history is not None:
            check_not_vacuumed(location, listing, lambda name: name not in history.finished)
        if self._stored.is_old:  # its rows keep the columns and types that the files and their folders give them
            location.snapshots = []
        return self._filter(listing)

    def save(self) -> None:
        """Store the choice with the next commit, which has the first rows that depend on it."""
        self._notes.save_note(_NOTE, self._subject, msgspec.msgpack.encode(self._stored))

    def find_changed(self) -> list[tuple[str, str]]:
        """Return each file by which the rows of a table now differ from the chosen ones, and what happened to it."""
        changed = []
        with _reading(self._location):
            for folder in self._delta_folders():
                log, old = DeltaLog(self._location, folder), self._stored.snapshots[os.fsencode(folder)]
                new = log.load_latest()
                difference = new.files.keys() - old.files.keys(), old.files.keys() - new.files.keys()
                added, removed = log.find_changes(old, new) or difference
                changed += [(os.fsdecode(name), IS_NEW) for name in added]
                changed += [(os.fsdecode(name), "was removed from its Delta Lake table") for name in removed]
        return sorted(changed)

    def _delta_folders(self) -> list[str]:
        folders = sorted(folder for folder, format in self._tables if format == DELTA)
        return [folder for index, folder in enumerate(folders) if not folder.startswith(tuple(folders[:index]))]

    def _filter(self, listing: list[FileInfo]) -> list[FileInfo]:
        location = self._location
        folders = tuple(map(os.fsdecode, self._stored.snapshots))
        current = {os.fsdecode(name) for snapshot in self._stored.snapshots.values() for name in snapshot.files}

        def is_input(name: str) -> bool:
            if (location.root + name).startswith(folders):
                return name in current
            return self._stored.is_old or not _is_skipped(name, location)

        return [file for file in listing if is_input(file.name)]

    def _refuse_other_formats(self, listing: list[FileInfo]) -> None:
        location, delta_folders = self._location, tuple(self._delta_folders())
        for folder, format in sorted(self._tables):
            if folder.startswith(delta_folders):  # a Delta table may have the metadata of other formats too
                continue
            has_metadata = format == ICEBERG and bool(_paths_in(f"{folder}metadata/", location, listing))
            if has_metadata or location.pattern.endswith("**"):
                raise BadRequest(
                    f"{location.url} has files of the {format} table {folder}, whose log PALM cannot read, so the job "
                    "could get deleted, duplicate or uncommitted rows: export the table's rows to another folder. If "
                    f"all of its data files are current, name them with a glob such as '{folder}**/*.parquet'"
                )

    def _load_first(self, folder: str, log: DeltaLog, history: History | None) -> Snapshot:
        """Return the first version to read. An incremental job may have read files without the log, or inherit them."""
        latest, names = log.load_latest(), history.begun if history else ()
        begun = {os.fsencode(name) for name in names if (self._location.root + name).startswith(folder)}
        if history is None or begun <= latest.files.keys():
            return latest
        seen = log.rewind(latest, begun) if self._stored.is_old else None
        if seen is None:
            name = os.fsdecode(min(begun - latest.files.keys()))
            raise _cannot_follow(folder, f"no longer has {name}, whose rows the job has read")
        unread = [name for name in seen.files.keys() | begun if os.fsdecode(name) not in history.finished]
        # An interrupted run first ends with the version that it has seen, whatever has happened since.
        return (
            replace(seen, files={name: {} for name in sorted(unread)}) if unread else self._advance(folder, log, seen)
        )

    def _advance(self, folder: str, log: DeltaLog, old: Snapshot) -> Snapshot:
        """Return the latest version with only the appended files, even if a compaction has since replaced those."""
        new = log.load_latest()
        changes = log.find_changes(old, new)
        if changes is not None and not changes.removed:
            return replace(new, files=changes.added)
        event = (
            "no longer has the commits that followed" if changes is None else "has had rows updated or deleted since"
        )
        self.refusal = _cannot_follow(folder, f"{event} version {old.version}")
        return replace(old, files={})


def check_not_vacuumed(location: Location, listing: Sequence[FileInfo], is_unread: Callable[[str], bool]) -> None:
    """Raise JobChanged if the job still needs a missing file of a Delta table. Its rows would silently be left out."""
    for name in filter(is_unread, _find_missing(location, listing)):
        raise JobChanged(
            f"{name} in {location.url} belongs to the version of the Delta Lake table that the job reads, but has been "
            "deleted, probably by VACUUM: restore the file, or read the table's latest version in a new job"
        )


def find_compacted(location: Location, files: Sequence[FileInfo]) -> list[str]:
    """Return the former files of Delta tables whose rows a compaction has moved into some of these."""
    names, compacted = {os.fsencode(file.name) for file in files}, set[bytes]()
    with _reading(location):
        for snapshot in location.snapshots:
            log = DeltaLog(location, os.fsdecode(snapshot.folder))
            compacted |= log.find_compacted(snapshot.version, names & snapshot.files.keys())
    return sorted(map(os.fsdecode, compacted))


def _find_missing(location: Location, listing: Sequence[FileInfo]) -> list[str]:
    wanted = {os.fsdecode(name) for snapshot in location.snapshots for name in snapshot.files}
    return sorted(wanted.difference(file.name for file in listing)) if wanted else []


def _find_tables(location: Location, listing: list[FileInfo]) -> set[tuple[str, str]]:
    """Return the tables that the source reads, also if its listing has not shown their metadata."""
    root, tables = location.root, set(location.tables)
    is_folder = location.pattern.endswith("**")
    if [file.name for file in listing] == [location.pattern]:  # the user has named one file
        return set()
    if any(file.name.endswith(".parquet") for file in listing):
        above = _PARTITIONS.sub("", root, count=1)
        with suppress(PermissionError):  # credentials may be limited to the source's own prefix
            for folder in sorted(({above} - {root}) | {_PARTITIONS.sub("", path) for path in location.partly_listed}):
                if location.names_at(f"{folder}_delta_log"):
                    tables.add((folder, DELTA))
            if is_folder and above != root:
                tables |= find_tables(above, location.names_at(above))
            if is_folder and posixpath.basename(above[:-1]) == "data":
                table = above.removesuffix("data/")
                tables |= find_tables(table, (f"metadata/{name}" for name in location.names_at(f"{table}metadata")))

    def is_read(folder: str, format: str) -> bool:
        if folder.startswith(root) and _is_skipped(folder.removeprefix(root), location):
            return False
        if format == DELTA and location.pattern == "**":  # even if it has no file of its own, as a shallow clone
            return True
        paths = _paths_in(folder, location, listing)
        return any(path.endswith(".parquet") for path in paths) if format == DELTA and not is_folder else bool(paths)

    return {table for table in tables if is_read(*table)}


def _is_skipped(name: str, location: Location) -> bool:
    """Whether a name has a folder with an underscore that only a wildcard has matched."""
    for folder in _UNDERSCORE_FOLDER.findall(name):
        if not any(part.startswith("_") and fnmatchcase(folder, part) for part in location.pattern.split("/")):
            return True
    return False


def _paths_in(folder: str, location: Location, listing: list[FileInfo]) -> list[str]:
    return [path for file in listing if (path := location.root + file.name).startswith(folder)]


def _cannot_follow(folder: str, event: str) -> JobChanged:
    return JobChanged(
        f"the Delta Lake table {folder} {event}, so an incremental job cannot tell which rows are new: read the whole "
        "table in a new job, with a new output or with replace=True instead of incremental=True"
    )


@contextmanager
def _reading(location: Location) -> Iterator[None]:
    try:
        yield
    except (BadRequest, JobChanged):
        raise
    except Exception as error:  # every filesystem has its own exceptions, and so has deltalake
        raise ConnectorError(f"{location.url} cannot be read: {error_text(error)}") from error

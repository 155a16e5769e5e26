"""Finds the input files whose rows another job has already written to a folder.

The other job must have the same route, and must still have files in the folder. Usually the journal shows that there is
no such job, and no file is listed or read.
"""

from __future__ import annotations

import json
import os
from functools import cache, partial
from typing import Any, Callable, NamedTuple, Sequence

from palm.connectors.files.job_files import folder_of, url_in
from palm.connectors.files.source.checksums import checksum_of
from palm.connectors.files.source.current_files import find_compacted
from palm.connectors.files.source.full_paths import full_path_of
from palm.connectors.files.source.stored_input import StoredInput
from palm.connectors.files.storage.locations import FileInfo, Location, error_text
from palm.core.route import Route, parse_route
from palm.errors import BadRequest, ConnectorError
from palm.named_jobs.connector import RepeatedFiles
from palm.ports.journal import Transaction

ReadJournal = Callable[[Callable[[Transaction], Any]], Any]


class Folder(NamedTuple):
    """A sink that adds files to a folder. `locate` returns its location."""

    url: str
    locate: Callable[[], Location]


class FolderWriter(NamedTuple):
    """A job that has written to the folder of a sink. See `RepeatedFiles` for the flags."""

    id: int
    name: str
    token: str
    folder: Folder
    is_finished: bool
    is_join: bool
    source_count: int


def load_folder_writers(
    route: Route | None, folders: Sequence[Folder], job: int, tx: Transaction
) -> list[FolderWriter]:
    """Return the other jobs that read files, newest first. Without `route`, they must have that of `job`."""
    by_path = {_path_of(folder.url): folder for folder in folders}

    @cache
    def find_folder(sinks: str) -> Folder | None:
        paths = (_path_of(url) for url in map(url_in, json.loads(sinks)) if url and "{id}" in url)
        return next((by_path[path] for path in paths if path in by_path), None)

    rows = tx.execute(
        "SELECT id, name, token, state, route, source, sinks, "
        "EXISTS (SELECT 1 FROM palm_streams WHERE job = palm_jobs.id) "
        "FROM palm_jobs WHERE id = ? OR sent > 0 AND sinks LIKE ? ORDER BY id DESC",
        [job, "%{id}%"],
    )
    route = route or next((parse_route(json.loads(row[4])) for row in rows if row[0] == job), None)
    writers = []
    for id, name, token, state, its_route, source, sinks, has_state in rows:
        folder = find_folder(sinks) if id != job and "Files(" in source else None
        if folder is not None and parse_route(json.loads(its_route)) == route:
            is_merge = source.startswith("Merge(")
            count = _count_sources(tx, id) if is_merge else 1
            writers.append(FolderWriter(id, name, token, folder, state == "finished", is_merge and has_state, count))
    return writers


def find_repeated(
    location: Location, files: Sequence[FileInfo], writers: Sequence[FolderWriter], read: ReadJournal
) -> list[RepeatedFiles]:
    """Return those of the files that each writer has written. A file is listed only under the first such writer."""
    repeats, found = [], set[str]()
    checksum = cache(partial(checksum_of, location))  # each day's job may have had a file of this name and size
    for writer in writers:
        if len(found) == len(files):
            break
        inputs = [read(partial(StoredInput, location, writer.id, index)) for index in range(writer.source_count)]
        names = sorted({file.name for stored in inputs for file in stored.find_read(files, checksum)} - found)
        if names and _has_output(writer):
            found.update(names)
            folder = folder_of(writer.folder.url)
            repeats.append(RepeatedFiles(names, location.url, folder, writer.name, writer.is_finished, writer.is_join))
    return repeats


def check_not_compacted(
    location: Location, files: Sequence[FileInfo], writers: Sequence[FolderWriter], read: ReadJournal
) -> None:
    """Raise BadRequest if a compaction has moved a writer's rows into the files. They may have new rows too, so not
    even an incremental job can skip them.
    """
    compacted = find_compacted(location, files) if writers else []
    for writer in writers if compacted else ():
        inputs = [read(partial(StoredInput, location, writer.id, index)) for index in range(writer.source_count)]
        name = next((name for name in compacted for stored in inputs if stored.has_record(name)), None)
        if name is not None and not writer.is_join and _has_output(writer):
            raise BadRequest(
                f"the job would repeat rows: the job {writer.name!r} has already written {name} of {location.url} to "
                f"{folder_of(writer.folder.url)} with the same route, and a compaction of the Delta Lake table has "
                "moved that file's rows into current ones. Write to another folder, or first delete that job's output"
            )


def _path_of(sink_url: str) -> str:
    path = full_path_of(folder_of(sink_url))
    return os.path.realpath(path) if path.startswith("/") else path


def _count_sources(tx: Transaction, job: int) -> int:
    [(position,)] = tx.execute("SELECT position FROM palm_jobs WHERE id = ?", [job])
    return len(json.loads(position) or ())


def _has_output(writer: FolderWriter) -> bool:
    """Whether any file of the job is still in the folder, and has been neither replaced nor deleted."""
    name = f"*{writer.token}*"
    try:
        location = writer.folder.locate()
        return any(location.matches(pattern) for pattern in (name, f"{name}/**", f"*=*/**/{name}"))
    except PermissionError:  # credentials may allow only writing
        return True
    except OSError as error:
        raise ConnectorError(f"{writer.folder.url} cannot be listed: {error_text(error)}") from error

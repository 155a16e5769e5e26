"""The checks of `palm.named_jobs.input_checks` for one `Files`. The source and the sinks need not be open."""

from __future__ import annotations

import re
from functools import partial
from itertools import dropwhile
from typing import Callable, Sequence

from palm.connectors.files.formats.format_table import format_of
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source.blank_files import has_rows
from palm.connectors.files.source.current_files import CurrentFiles
from palm.connectors.files.source.full_paths import full_path_of, root_of
from palm.connectors.files.source.repeated_input import (
    Folder,
    ReadJournal,
    check_not_compacted,
    find_repeated,
    load_folder_writers,
)
from palm.connectors.files.source.stored_input import StoredInput
from palm.connectors.files.storage.locations import FileInfo, Location, split_compression
from palm.named_jobs.connector import FileChange, InputCheck, RepeatedFiles
from palm.named_jobs.data_warnings import DataWarnings, stored_warnings_query

ListFiles = Callable[[], tuple[Location, list[FileInfo]]]


def find_repeated_input(
    list_files: ListFiles, options: ReadOptions, folders: Sequence[Folder], check: InputCheck
) -> list[RepeatedFiles]:
    writers = check.read(partial(load_folder_writers, check.route, folders, check.job)) if folders else []
    if check.has_begun:  # the older jobs were checked at its start
        writers = [writer for writer in writers if writer.id > check.job]
    if not writers:
        return []
    location, listing = list_files()
    listing = _load_choice(location, check).choose(listing)
    if check.has_begun:
        own = check.read(partial(StoredInput, location, check.job, check.source_index))
        listing = [file for file in listing if not own.has_begun(file)]
    check_not_compacted(location, listing, writers, check.read)
    by_name, repeats = {file.name: file for file in listing}, []
    for repeat in find_repeated(location, listing, writers, check.read):
        # A file without rows repeats nothing, such as a daily export that usually has only its header.
        names = list(dropwhile(lambda name: not has_rows(location, options, by_name[name]), repeat.names))
        if names or repeat.is_join:  # but it does not make a join new
            repeats.append(repeat._replace(names=names or repeat.names))
    return repeats


def find_skipped_input(
    location: Location, folders: Sequence[Folder], job: int, read: ReadJournal, files: Sequence[FileInfo]
) -> list[RepeatedFiles]:
    """Return the new files of an incremental job that it must skip. A join needs all of its input."""
    writers = read(partial(load_folder_writers, None, folders, job)) if folders else []
    repeats = find_repeated(location, files, [writer for writer in writers if not writer.is_join], read)
    skipped = {name for repeat in repeats for name in repeat.names}
    check_not_compacted(location, [file for file in files if file.name not in skipped], writers, read)
    return repeats


def find_changed_input(list_files: ListFiles, sink_urls: Sequence[str], check: InputCheck) -> list[FileChange]:
    location, listing = list_files()
    current = _load_choice(location, check)
    listing = current.choose(listing)
    root, outputs = root_of(location), [_output_pattern(url, check.token) for url in sink_urls]
    stored = check.read(partial(StoredInput, location, check.job, check.source_index))
    return [
        FileChange(name, location.url, event)
        for name, event in stored.find_changed(listing) + current.find_changed()
        if not any(output.fullmatch(root + name) for output in outputs)  # the glob may match the job's own output
    ]


def _load_choice(location: Location, check: InputCheck) -> CurrentFiles:
    rows = check.read(lambda tx: tx.execute(*stored_warnings_query(check.job))) if check.has_begun else []
    return CurrentFiles(location, DataWarnings(stored=rows), check.source_index, has_begun=check.has_begun)


def _output_pattern(sink_url: str, token: str) -> re.Pattern[str]:
    """Return an expression for the full paths of a sink's files."""
    own_id = f".*{re.escape(token)}.*"
    if format_of(split_compression(sink_url)[0]) is None:  # the id may be the name of a whole input file
        own_id = ".+"
    return re.compile(own_id.join(map(re.escape, full_path_of(sink_url).split("{id}"))), re.DOTALL)

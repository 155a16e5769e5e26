"""Finds the jobs that have files in some partitions of a folder, without listing the rest of the folder."""

from __future__ import annotations

import glob
import os
from bisect import bisect_right
from typing import Container, Iterator, NamedTuple

from palm.connectors.files.sink.folder_layout import FolderLayout
from palm.connectors.files.storage.locations import Location
from palm.connectors.files.storage.s3_requests import list_page_after

MAX_LISTINGS = 8
"""The requests that a remote folder gets, unless the search is exhaustive. Most runs write fewer partitions."""


class JobFile(NamedTuple):
    """`written_at` is in seconds since 1970, or 0 if that is unknown."""

    token: str
    partition: str
    written_at: float


def list_other_jobs(
    location: Location, layout: FolderLayout, partitions: set[str], own_tokens: Container[str], is_exhaustive: bool
) -> Iterator[JobFile]:
    """Yield at least one file for each other job in each of the partitions, as far as `MAX_LISTINGS` allows."""
    directories = [""] if layout.has_id_directories else sorted(partitions)
    if location.is_s3:
        files = _list_s3(location, layout, directories, is_exhaustive)
    elif location.is_local or is_exhaustive:
        files = _list_each(location, layout, directories)
    else:
        files = _list_each(location, layout, directories[-MAX_LISTINGS:])
    for name, written_at in files:
        token = layout.token_of(name)
        if token is None or token in own_tokens or (partition := layout.partition_of(name)) not in partitions:
            continue
        if written_at is None:
            written_at = os.path.getmtime(location.root + name)
        yield JobFile(token, partition, written_at)


def _list_each(location: Location, layout: FolderLayout, directories: list[str]) -> Iterator[tuple[str, float | None]]:
    """Yield names and times. The time of a local file is None, because most are the job's own, and need no `stat`."""
    for directory in directories:
        if layout.has_id_directories:
            files = location.matches("**" if location.has_buckets else layout.glob_for("*"))
        elif location.is_local:
            yield from ((directory + name, None) for name in layout.list_names(directory))
            continue
        else:
            files = location.matches(f"{glob.escape(directory)}*")
        yield from ((file.name, file.written_at) for file in files)


def _list_s3(
    location: Location, layout: FolderLayout, directories: list[str], is_exhaustive: bool
) -> Iterator[tuple[str, float | None]]:
    """Yield names and times from one listing, which skips ahead after each page."""
    start_of_name = location.pattern.partition("{id}")[0]
    prefixes = [directory + start_of_name for directory in directories]
    common_prefix = os.path.commonprefix(prefixes)
    is_recursive = len(directories) > 1 or layout.has_id_directories
    after: str | None = prefixes[0]
    listings = 0
    while after is not None and (is_exhaustive or listings < MAX_LISTINGS):
        times, last = list_page_after(location.fs, location.root, common_prefix, after, is_recursive=is_recursive)
        listings += 1
        yield from times.items()
        if last is None or last <= after:  # a server that ignores the start would repeat its page forever
            return
        after = _next_start(layout, prefixes, last)


def _next_start(layout: FolderLayout, prefixes: list[str], last: str) -> str | None:
    """Return where to continue after the name `last`, or None if no wanted name can follow."""
    index = bisect_right(prefixes, last)
    current = prefixes[index - 1]
    if not last.startswith(current):
        return prefixes[index] if index < len(prefixes) else None
    if token := layout.token_of(last):
        return f"{current}{token}."  # sorts after all files of that job, whose token is followed by "-"
    return last

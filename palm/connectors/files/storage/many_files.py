"""Renames, deletes and resolves many files of a `Location`. On an object store, the requests overlap."""

from __future__ import annotations

import os
import posixpath
from contextlib import suppress
from functools import cache
from typing import Iterable, Mapping, Sequence

from palm.connectors.files.storage.concurrency import for_each
from palm.connectors.files.storage.locations import FileInfo, Location


def rename_all(location: Location, names: Mapping[str, str]) -> list[str]:
    """Rename each key to its value. Returns the keys that did not exist, perhaps because an earlier call moved them."""

    def rename(old: str) -> bool:
        try:
            location.rename_without_sync(old, names[old])
        except FileNotFoundError:
            if location.exists(old):
                raise
            return False
        return True

    are_renamed = for_each(location, rename, list(names))
    _sync_directories_of(location, names.values())  # an earlier call may have failed before this step
    return [old for old, is_renamed in zip(names, are_renamed, strict=True) if not is_renamed]


def remove_all(location: Location, names: Sequence[str]) -> None:
    """Durably delete those of the files that exist. No name is taken for a pattern."""

    def remove(name: str) -> None:
        with suppress(FileNotFoundError):
            location.fs.rm_file(location.root + name)

    for_each(location, remove, names)
    _sync_directories_of(location, names)


def _sync_directories_of(location: Location, names: Iterable[str]) -> None:
    for directory in dict.fromkeys(map(posixpath.dirname, names)):
        with suppress(FileNotFoundError):
            location.sync(directory)


def remove_empty_directories(location: Location, directories: Iterable[str]) -> None:
    """Delete those of the directories that are empty, and the parents that this leaves empty, below the root."""
    if _is_remote(location):  # an object store has no directories, and its `rmdir` is for buckets
        return
    for directory in directories:
        with suppress(OSError):
            while directory and not location.names_in(directory):
                location.fs.rmdir(location.root + directory)
                directory = posixpath.dirname(directory)


def find_missing(location: Location, names: Sequence[str]) -> list[str]:
    are_found = for_each(location, location.exists, names)
    return [name for name, is_found in zip(names, are_found, strict=True) if not is_found]


def real_paths(location: Location, files: Sequence[FileInfo]) -> dict[str, str]:
    """Return the path of each file, by its path without symbolic links."""
    paths = [location.root + file.name for file in files]
    if not location.is_local:
        return {path: path for path in paths}
    real_directory = cache(os.path.realpath)  # resolving each path would take several times as long as listing it

    def resolve(path: str) -> str:
        directory, name = os.path.split(path)
        return os.path.realpath(path) if os.path.islink(path) else os.path.join(real_directory(directory), name)

    return {resolve(path): path for path in paths}


def _is_remote(location: Location) -> bool:
    return bool(location.fs.async_impl)

"""Renames, deletes and resolves many files of a `Location`.

On an object store, the requests overlap. On S3, one request also finds or deletes up to a thousand files. A server that
lacks such a request, or fails it, gets one for each file instead.
"""

from __future__ import annotations

import errno
import os
import posixpath
from contextlib import suppress
from functools import cache
from itertools import islice
from math import ceil
from typing import Callable, Iterable, Mapping, Sequence

from palm.connectors.files.storage import s3_requests
from palm.connectors.files.storage.concurrency import for_each
from palm.connectors.files.storage.locations import FileInfo, Location

_NAMES_PER_PAGE = 32
"""A full page of a listing takes about as long as asking for this many files."""


def rename_all(location: Location, names: Mapping[str, str]) -> list[str]:
    """Rename each key to its value. Returns the keys that did not exist, perhaps because an earlier call moved them."""
    if location.is_s3:
        errors = _move_objects(location, names)
    else:
        errors = _try_each(location, lambda old: location.rename_without_sync(old, names[old]), list(names))
    _raise_unless_missing(location, errors)
    _sync_directories_of(location, names.values())  # an earlier call may have failed before this step
    return list(errors)


def _move_objects(location: Location, names: Mapping[str, str]) -> dict[str, OSError]:
    errors: dict[str, OSError] = {}
    # After a crash, the next run repeats the copies of one batch, even if a consumer has taken those files away.
    for batch in _batches_of(list(names), location.max_requests):
        errors |= _move_batch(location, {old: names[old] for old in batch})
    return errors


def _move_batch(location: Location, names: Mapping[str, str]) -> dict[str, OSError]:
    copied: list[str] = []

    def copy(old: str) -> None:
        _copy_object(location, old, names[old])
        copied.append(old)

    try:
        errors = _try_each(location, copy, list(names))
    except Exception:  # re-raised, but the next run must not publish the other files again
        remove_all(location, copied)
        raise
    remove_all(location, copied)
    return errors


def _copy_object(location: Location, old: str, new: str) -> None:
    try:
        s3_requests.copy_object(location.fs, location.root + old, location.root + new)
    except (FileNotFoundError, PermissionError):
        raise
    except Exception:  # the object may be too large for one request, which each server reports in its own way
        location.rename_without_sync(old, new)


def remove_all(location: Location, names: Sequence[str]) -> None:
    """Durably delete those of the files that exist. No name is taken for a pattern."""

    def remove(name: str) -> None:
        with suppress(FileNotFoundError):
            location.fs.rm_file(location.root + name)

    # In turn, because S3 throttles at a few thousand deleted keys a second.
    for batch in _batches_of(names, s3_requests.MAX_KEYS):
        left = _remove_in_bulk(location, batch)
        _raise_unless_missing(location, _try_each(location, remove, left))
    _sync_directories_of(location, names)


def _remove_in_bulk(location: Location, names: Sequence[str]) -> Sequence[str]:
    """Return the names that must still be deleted one by one."""
    if not location.is_s3 or len(names) < 2:
        return names
    try:
        left = s3_requests.delete_objects(location.fs, [location.root + name for name in names])
    except Exception:  # if the error lasts, the single requests report it
        return names
    return [path.removeprefix(location.root) for path in left]


def _batches_of(names: Sequence[str], size: int) -> list[Sequence[str]]:
    return [names[start : start + size] for start in range(0, len(names), size)]


def _try_each(location: Location, work: Callable[[str], None], names: Sequence[str]) -> dict[str, OSError]:
    """Call `work` for each file. Returns the errors that may mean a missing file, and raises any other."""

    def try_one(name: str) -> OSError | None:
        try:
            work(name)
        except FileNotFoundError as error:
            return FileNotFoundError(str(error))  # without the traceback, because there may be very many
        except PermissionError as error:
            if not location.has_buckets:
                raise
            # S3 denies access to a missing key unless the credentials may list the whole bucket.
            return PermissionError(str(error))
        return None

    errors = for_each(location, try_one, names)
    return {name: error for name, error in zip(names, errors, strict=True) if error is not None}


def _raise_unless_missing(location: Location, errors: Mapping[str, OSError]) -> None:
    missing = set(find_missing(location, list(errors)))
    for name, error in errors.items():
        if name not in missing:
            raise error


def _sync_directories_of(location: Location, names: Iterable[str]) -> None:
    for directory in dict.fromkeys(map(posixpath.dirname, names)):
        with suppress(FileNotFoundError):
            location.sync(directory)


def remove_directory(location: Location, directory: str) -> None:
    """Delete a directory and its files. The deletion need not survive a power failure."""
    names = [f"{directory}/{name}" for name in location.names_in(directory)]
    if location.has_buckets:  # an object store has no empty directories
        remove_all(location, names)
        return
    for name in names:
        with suppress(FileNotFoundError):
            location.fs.rm_file(location.root + name)
    try:
        if location.exists(directory):
            location.fs.rmdir(location.root + directory)
    except OSError as error:
        # The lost attempt of a direct job may still be writing.
        if not isinstance(error, FileNotFoundError) and error.errno != errno.ENOTEMPTY:
            raise


def remove_empty_directories(location: Location, directories: Iterable[str]) -> None:
    """Delete those of the directories that are empty, and the parents that this leaves empty, below the root."""
    # An object store has no directories, and its `rmdir` is for buckets.
    if location.has_buckets or location.fs.async_impl:
        return
    for directory in directories:
        with suppress(OSError):
            while directory and not location.names_in(directory):
                location.fs.rmdir(location.root + directory)
                directory = posixpath.dirname(directory)


def find_missing(location: Location, names: Sequence[str]) -> list[str]:
    """Return those of the files that do not exist. This is cheapest if only their names share a prefix."""
    listed = _list_common_prefix(location, names)
    if listed is not None:
        return [name for name in names if location.root + name not in listed]
    are_found = for_each(location, location.exists, names)
    return [name for name, is_found in zip(names, are_found, strict=True) if not is_found]


def _list_common_prefix(location: Location, names: Sequence[str]) -> set[str] | None:
    """Return all paths that begin like the names, or None if it is better to ask for each name."""
    if not location.is_s3 or len(names) < 2:
        return None
    max_paths = s3_requests.MAX_KEYS * ceil(len(names) / _NAMES_PER_PAGE)
    objects = s3_requests.list_objects(location.fs, location.root + os.path.commonprefix(names))
    try:
        paths = [path for path, _ in islice(objects, max_paths)]
    except OSError:  # S3 Express lists only whole directories
        return None
    return set(paths) if len(paths) < max_paths else None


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

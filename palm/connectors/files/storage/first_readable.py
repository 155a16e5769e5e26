"""Finds a file that can still be read, among files of which many may have been deleted or archived."""

from __future__ import annotations

import os
from typing import Callable, Sequence, TypeVar

from palm.connectors.files.storage import s3_requests
from palm.connectors.files.storage.concurrency import for_each
from palm.connectors.files.storage.locations import Location

Value = TypeVar("Value")


class AllArchived(Exception):
    """Some of the files exist, but each would have to be restored from an archive such as Glacier."""


def read_first(location: Location, read: Callable[[str], Value], names: Sequence[str]) -> Value | None:
    """Return `read(name)` for the first file that can be read, or None if none exists. Raises AllArchived."""
    archived: list[str] = []

    def try_to_read(name: str) -> Value | None:
        try:
            return read(name)
        except FileNotFoundError:
            pass
        except PermissionError as error:
            if s3_requests.is_archived(error):
                archived.append(name)
            elif location.exists(name):  # S3 may also deny access to a missing key
                raise
        return None

    waiting = list(names)
    count = 1
    has_listed = False
    while waiting:
        for value in for_each(location, try_to_read, waiting[:count]):
            if value is not None:
                return value
        del waiting[:count]
        if archived and waiting and not has_listed:
            waiting = _without_archived(location, waiting)
            has_listed = True
        else:
            count = min(2 * count, location.max_requests)
    if archived:
        raise AllArchived(archived[0])
    return None


def _without_archived(location: Location, names: list[str]) -> list[str]:
    """Skip years of old files with one listing. It does not show the archive tiers of Intelligent-Tiering."""
    classes = dict(s3_requests.list_objects(location.fs, location.root + os.path.commonprefix(names)))
    return [name for name in names if classes.get(location.root + name) not in s3_requests.ARCHIVE_CLASSES]

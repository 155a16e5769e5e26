"""Asks in one call whether several small files, which have been read, are still the listed ones."""

from __future__ import annotations

import threading

from palm.connectors.files.storage.concurrency import BackgroundCall
from palm.connectors.files.storage.locations import FileInfo
from palm.direct.splits import FileRange
from palm.direct.worker.group_size import GROUP_S
from palm.direct.worker.storage import InputLocation


class GroupCheck:
    """A check that starts when it has `max_files`, or after `GROUP_S`.

    It must not wait for a slow row in the next file, because another program may archive the files that are done.
    """

    def __init__(self, location: InputLocation, first: FileRange, max_files: int) -> None:
        self.ranges = [first]
        self._location = location
        self._max_files = max_files
        self._lock = threading.Lock()
        self._is_closed = threading.Event()
        if max_files == 1:
            self._is_closed.set()
        self._call = BackgroundCall(self._check)

    def add(self, file_range: FileRange) -> bool:
        """Add a file, or return False if the check has started."""
        with self._lock:
            if self._is_closed.is_set():
                return False
            self.ranges.append(file_range)
            if len(self.ranges) >= self._max_files:
                self._is_closed.set()
            return True

    def result(self) -> dict[str, FileInfo | None]:
        """Start the check if it has not started, and return the answers as `InputLocation.check_group` does."""
        self._is_closed.set()
        return self._call.result()

    def _check(self) -> dict[str, FileInfo | None]:
        self._is_closed.wait(GROUP_S)
        with self._lock:
            self._is_closed.set()
        return self._location.check_group([file_range.file for file_range in self.ranges])

"""Chooses how many small files of a shipped split share one call to the client."""

from __future__ import annotations

import time
from collections import deque

from palm.direct.worker.storage import InputLocation

GROUP_S = 0.02
"""The most time that a group's files should take, both in the worker and in the client's storage.

A file that changes between its download and its rows makes the whole turn run again, so this must be short. The client
also reads a group's files one after another, whereas separate calls overlap.
"""

MIN_GROUP_FILES = 4
"""Files that are too slow for a group of this size get their own calls, which add little to their time."""

MEASURED_FILES = 8
"""How many of the latest files are timed. A turn uses no groups until it has finished as many."""


class GroupSize:
    """Follows the time that one attempt spends on each file, apart from waiting for its download."""

    def __init__(self, location: InputLocation) -> None:
        self._location = location
        self._times_s = deque[float](maxlen=MEASURED_FILES)
        self._began_at: float | None = None

    def begin_file(self) -> None:
        self._began_at = time.monotonic()

    def end_file(self) -> None:
        if self._began_at is not None:
            self._times_s.append(time.monotonic() - self._began_at)

    def next_files(self, max_files: int) -> int:
        """Return the size for the next group, which is 1 unless the files have proved to be quick."""
        if len(self._times_s) < MEASURED_FILES:
            return 1
        file_s = max(sum(self._times_s) / MEASURED_FILES, self._location.read_s, 1e-6)
        files = min(int(GROUP_S / file_s), self._location.max_group_files, max_files)
        return files if files >= MIN_GROUP_FILES else 1

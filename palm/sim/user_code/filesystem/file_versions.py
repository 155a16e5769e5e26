"""Notices files that C code has written and closed, such as Parquet files, by their size and modification time."""

from __future__ import annotations

import os
import posix  # the sandbox patches `os`
import stat
import time
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any

MAX_COMPARED_FILES = 200
"""With more files, none is reported. Files are compared whenever a server's code blocks, which would take too long."""

_IMPORTED_NS = time.time_ns() - 1_000_000_000
"""No file of a simulation has an earlier real time, even if the file system's clock is coarse."""


class FileVersions:
    """The versions of the files in the simulation's folder, and of other files whose paths Python code has used."""

    def __init__(self) -> None:
        self.folder: Path | None = None
        self._paths: set[str] = set()
        self._ignored: set[str] = set()
        self._changed_by_test: dict[str, int] = {}
        self._versions: dict[tuple[int, int], tuple[int, int]] = {}
        """Keyed by device and inode, so that renaming a file does not count as writing it."""

    def watch(self, path: str) -> None:
        """Compare this file from now on, even if it is outside the folder."""
        if path not in self._paths and not (self.folder and Path(path).is_relative_to(self.folder)):
            self._paths.add(path)
            with suppress(OSError, ValueError):  # any text may be passed as a path
                status = os.stat(path)
                self._versions.setdefault((status.st_dev, status.st_ino), _version(status))

    def ignore(self, path: str) -> None:
        """Never report this file, because its changes are simulated in another way, as SQLite's are."""
        self._ignored.add(os.path.abspath(path))

    def accept(self, file: Any) -> None:
        """Record a simulated change, given a descriptor or a path."""
        with suppress(OSError):
            status = os.stat(file)
            self._versions[status.st_dev, status.st_ino] = _version(status)

    def note_change_by_test(self, path: str, wall_ns: int) -> None:
        """Remember the simulated time of a change. It is set later, because the test may still be writing."""
        self._changed_by_test[path] = wall_ns

    def set_simulated_times(self) -> None:
        """Replace the real modification times of the files that the test has changed. Times that it chose are kept."""
        while self._changed_by_test:
            path, wall_ns = self._changed_by_test.popitem()
            with suppress(OSError, ValueError):
                status = os.lstat(path)
                if _IMPORTED_NS <= status.st_mtime_ns <= status.st_ctime_ns:
                    posix.utime(path, ns=(wall_ns, wall_ns), follow_symlinks=False)

    def find_changed(self) -> list[str]:
        """Return the files that are not empty and have changed since the last call, other than by simulated writes."""
        if self.folder is None and not self._paths:
            return []
        in_folder = (os.path.join(parent, name) for parent, _, names in os.walk(self.folder or "") for name in names)
        paths = list(islice(chain(self._paths, in_folder), MAX_COMPARED_FILES + 1))
        changed = []
        known, self._versions = self._versions, {}  # forget removed files, whose inodes are reused
        for path in paths:
            with suppress(OSError, ValueError):
                status = os.stat(path)
                key = status.st_dev, status.st_ino
                is_changed = status.st_size > 0 and _version(status) != known.get(key)
                if is_changed and stat.S_ISREG(status.st_mode) and path not in self._ignored:
                    changed.append(path)
                self._versions[key] = _version(status)
        return changed if len(paths) <= MAX_COMPARED_FILES else []


def _version(status: os.stat_result) -> tuple[int, int]:
    return status.st_size, status.st_mtime_ns

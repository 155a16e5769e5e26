"""Downloads the small files of a bucket that a reader will open next, while it works on the current one.

A download that fails, or finds another version than the listed one, is dropped. When that file's turn comes, the reader
opens it like a large file, so errors and changes are reported in one way, and in the order of the files.
"""

from __future__ import annotations

import time
from functools import partial
from math import ceil
from typing import Callable, Generic, Mapping, NamedTuple, Sequence, TypeVar

from palm.connectors.files.storage.concurrency import BackgroundCall
from palm.connectors.files.storage.locations import FileInfo, Location

Value = TypeVar("Value")

SMALL_FILE_BYTES = 8 << 20
"""The largest file that is downloaded whole."""

SMALL_SELECTED_FILE_BYTES = 4 << 20
"""The same if only some columns are read. Finding those takes two more round trips, which overlap with nothing."""

MAX_AHEAD_BYTES = 32 << 20

MAX_GROUP_BYTES = 256 << 10
"""The most bytes in a group of several files. A reader that stops early has downloaded the rest of it in vain."""

MIN_WAIT_RATIO = 0.05
"""Nothing is read ahead if a download takes less than this share of the work on a file. It would gain little, and
another worker may get the next file.
"""

FRESH_S = 5.0
"""How long a download counts as proof that the store has the listed version. A slower reader must ask again."""


class Download(NamedTuple, Generic[Value]):
    value: Value
    began_at: float
    ended_at: float

    @property
    def is_fresh(self) -> bool:
        return is_recent(self.ended_at)


def is_recent(downloaded_at: float) -> bool:
    return time.monotonic() - downloaded_at < FRESH_S


class ReadAhead(Generic[Value]):
    """Calls `fetch` in the background for the small ones of `files`, if they are in a bucket. It needs no closing.

    The window is twice the number of files that the reader gets through during one download. A slow reader therefore
    holds few files, and wastes few if it stops early.

    `fetch_group` downloads several files at once, if `take` asks for that. It returns their values by name, and leaves
    out those that have failed.

    Attributes:
        last_window_files: The window of the latest `take`, but no more than suits downloads of single files.
    """

    def __init__(
        self,
        location: Location,
        files: Sequence[FileInfo],
        fetch: Callable[[FileInfo], Value],
        max_file_bytes: int = SMALL_FILE_BYTES,
        fetch_group: Callable[[Sequence[FileInfo]], Mapping[str, Value]] | None = None,
    ) -> None:
        self.last_window_files = 0
        self._location = location
        self._files = files
        self._fetch = fetch
        self._fetch_group = fetch_group
        self._max_file_bytes = max_file_bytes
        self._calls: dict[int, BackgroundCall[dict[str, Download[Value]]]] = {}
        """The downloads that have started and have not been taken, by the file's index."""
        self._download_s = 0.0
        self._work_s = 0.0
        """The moving average of the time between two calls of `take`."""
        self._taken_at: float | None = None

    def start(self, window_files: int) -> None:
        """Start the first downloads ahead of `take`. `window_files` is an earlier reader's last window, or 0."""
        if self._location.has_buckets:
            self._start_window(0, window_files or self._window_files(1), 1)

    def take(self, index: int, max_files: int | None = None, group_files: int = 1) -> Download[Value] | None:
        """Wait for the download of a file. Returns None if the reader must open the file itself.

        `max_files` limits the window. Each new download has up to `group_files` files, and may end beyond the window.
        """
        if not self._location.has_buckets:
            return None
        if self._taken_at is not None:
            self._work_s = _averaged(self._work_s, time.monotonic() - self._taken_at)
        window_files = min(self._window_files(group_files), max_files or len(self._files))
        self.last_window_files = min(window_files, self._location.max_requests)
        self._start_window(index, window_files, group_files)
        download = self._calls.pop(index).result().get(self._files[index].name) if index in self._calls else None
        if download is not None:
            self._download_s = _averaged(self._download_s, download.ended_at - download.began_at)
        self._taken_at = time.monotonic()
        return download

    def drop_from(self, first: int) -> list[FileInfo]:
        """Forget the downloads from this index on, and return their files."""
        dropped = [index for index in self._calls if index >= first]
        for index in dropped:
            del self._calls[index]
        return [self._files[index] for index in dropped]

    def _start_window(self, first: int, count: int, group_files: int) -> None:
        free_bytes = MAX_AHEAD_BYTES
        for index, file in enumerate(self._files[first : first + count], first):
            if not self._is_small(file):
                return  # the files behind it would only wait in memory
            free_bytes -= file.size or 0
            if free_bytes < 0:
                return
            if index not in self._calls:
                group = self._group_from(index, group_files)
                call = BackgroundCall(partial(self._download, group))
                self._calls.update(dict.fromkeys(range(index, index + len(group)), call))

    def _is_small(self, file: FileInfo) -> bool:
        return bool(file.etag) and file.size is not None and file.size <= self._max_file_bytes

    def _group_from(self, first: int, max_files: int) -> list[FileInfo]:
        group = [self._files[first]]
        group_bytes = group[0].size or 0
        for file in self._files[first + 1 : first + max_files]:
            group_bytes += file.size or 0
            if not self._is_small(file) or group_bytes > MAX_GROUP_BYTES:
                break
            group.append(file)
        return group

    def _window_files(self, group_files: int) -> int:
        """Return the number of files whose downloads should have started, including the current one."""
        if self._taken_at is None:  # nothing has been measured, so risk only one download that may not be needed
            return min(2, self._location.max_requests)
        wait_ratio = self._download_s / max(self._work_s, 1e-6)
        if wait_ratio < MIN_WAIT_RATIO:
            return 1
        return min(1 + ceil(2 * wait_ratio), self._location.max_requests * group_files)

    def _download(self, group: Sequence[FileInfo]) -> dict[str, Download[Value]]:
        began_at = time.monotonic()
        try:
            if self._fetch_group and len(group) > 1:
                values = self._fetch_group(group)
            else:
                values = {file.name: self._fetch(file) for file in group}
        except Exception:  # every filesystem has its own exceptions, and the reader will meet this one again
            return {}
        ended_at = time.monotonic()
        return {name: Download(value, began_at, ended_at) for name, value in values.items()}


def small_file_bytes(*, selects_columns: bool) -> int:
    return SMALL_SELECTED_FILE_BYTES if selects_columns else SMALL_FILE_BYTES


def _averaged(average: float, sample: float) -> float:
    return (average + sample) / 2 if average else sample

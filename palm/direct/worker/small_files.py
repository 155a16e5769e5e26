"""Reads the small files of a split ahead, into the worker's cache. They stay there for the split's next turn."""

from __future__ import annotations

import time
from collections import deque
from math import inf
from typing import Hashable, Sequence

from palm.connectors.files.storage.block_cache import BLOCK_BYTES
from palm.connectors.files.storage.downloads import download, is_current
from palm.connectors.files.storage.locations import FileInfo
from palm.connectors.files.storage.read_ahead import Download, ReadAhead, is_recent, small_file_bytes
from palm.direct.messages import SplitRequest
from palm.direct.splits import FileRange, InputSplit, etag_in, has_version
from palm.direct.worker.file_access import FileAccess
from palm.direct.worker.group_size import GroupSize
from palm.direct.worker.storage import InputLocation
from palm.direct.worker.worker import BucketAnswers, Worker

MIN_TURN_FILES = 4
"""The window that the end of a turn leaves, because a turn continues until its first row has ended."""


class SmallFiles:
    """The downloads of one attempt. A file that has been cut or begun is left to be read in ranges.

    Attributes:
        group_files: How many files may share a call to the client at present.
    """

    def __init__(
        self, worker: Worker, access: FileAccess, request: SplitRequest, location: InputLocation, known: BucketAnswers
    ) -> None:
        self.group_files = 1
        self._group_size = GroupSize(location)
        self._known = known
        self._downloaded_at = known.downloaded_at
        self._worker = worker
        self._access = access
        self._request = request
        self._location = location
        self._ranges = {file_range.file: file_range for file_range in request.split.ranges}
        max_bytes = small_file_bytes(selects_columns="select" in request.options)
        files = list(map(_listed_file, request.split.ranges))
        self._read_ahead = ReadAhead(location, files, self._fetch, max_bytes, self._fetch_group)
        self._taken = deque[FileInfo]()
        self._began_at = time.monotonic()

    def start(self) -> None:
        """Start as many downloads as suited the function at the end of this worker's previous split."""
        self._read_ahead.start(self._known.window_files)

    def take(self, index: int, max_files: int | None) -> Download[FileInfo] | None:
        """Give the location the content of the range with this index. Returns None if it has not been downloaded.

        `max_files` comes from `BlockSize.max_files_ahead`.
        """
        self._location.downloaded = {}
        reachable = self._estimate_reachable_files(index)
        window_files = min(reachable, max_files or reachable)
        self._group_size.end_file()
        had_groups, self.group_files = self.group_files > 1, self._group_size.next_files(window_files)
        if had_groups and self.group_files == 1:  # the function has slowed down, so files may change before their turn
            for dropped in self._read_ahead.drop_from(index + 2):
                self._downloaded_at.pop(self._key_of(dropped), None)
        taken = self._read_ahead.take(index, window_files, self.group_files)
        self._group_size.begin_file()
        if taken is None:
            return None
        file = taken.value
        self._taken.append(file)
        # Only rows that still wait for the function can be left to the next turn.
        while len(self._taken) > 2 * (max_files or 1):
            self._discard(self._taken.popleft())
        blocks = self._cached_blocks(file)
        if blocks is None:  # other splits have needed the room
            return None
        self._location.downloaded = {file.name: b"".join(blocks)}
        return taken

    def release(self, rest: Sequence[InputSplit]) -> None:
        """Drop the files from the cache that have no rows left, and leave the window for the next split."""
        # If the time has run out, the next turn may not reach all of its files either.
        self._known.window_files = 0 if rest else self._read_ahead.last_window_files
        self._location.downloaded = {}
        unfinished = {file_range.file for split in rest for file_range in split.ranges}
        for file in self._taken:
            if file.name not in unfinished:
                self._discard(file)

    def _discard(self, file: FileInfo) -> None:
        self._worker.cache.discard(self._block_keys(file).values())
        self._downloaded_at.pop(self._key_of(file), None)

    def _estimate_reachable_files(self, done_files: int) -> int:
        """Return how many more files this turn has time for. Another worker may get the later ones."""
        elapsed_s = max(time.monotonic() - self._began_at, 1e-6)
        return max(MIN_TURN_FILES, round(done_files * (self._request.run_s - elapsed_s) / elapsed_s))

    def _fetch(self, file: FileInfo) -> FileInfo:
        self._access.check_name(self._request.url, self._location, file.name)
        if self._cached_blocks(file) is not None and self._is_current(file):
            return file
        self._store(file, download(self._location, file, 0, file.size or 0))
        return file

    def _fetch_group(self, files: Sequence[FileInfo]) -> dict[str, FileInfo]:
        """Download even the files that are in the cache, because asking about each would cost more."""
        for file in files:
            self._access.check_name(self._request.url, self._location, file.name)
        contents = self._location.download_group(files)
        arrived = {file.name: file for file in files if file.name in contents}
        for name, file in arrived.items():
            self._store(file, contents[name])
        return arrived

    def _store(self, file: FileInfo, content: bytes) -> None:
        for offset, key in self._block_keys(file).items():
            self._worker.cache.put(key, content[offset : offset + BLOCK_BYTES])
        self._downloaded_at[self._key_of(file)] = time.monotonic()

    def _is_current(self, file: FileInfo) -> bool:
        return is_recent(self._downloaded_at.get(self._key_of(file), -inf)) or is_current(self._location, file)

    def _key_of(self, file: FileInfo) -> Hashable:
        return content_key(self._access, self._request, self._ranges[file.name])

    def _cached_blocks(self, file: FileInfo) -> list[bytes] | None:
        keys = self._block_keys(file).values()
        blocks = [block for block in map(self._worker.cache.get, keys) if block is not None]
        return blocks if len(blocks) == len(keys) else None

    def _block_keys(self, file: FileInfo) -> dict[int, Hashable]:
        """Return the cache's key for each block of a file, by the block's offset."""
        key = self._key_of(file)
        return {offset: (key, offset // BLOCK_BYTES) for offset in range(0, file.size or 0, BLOCK_BYTES)}


def content_key(access: FileAccess, request: SplitRequest, file_range: FileRange) -> Hashable:
    return access.scope, request.prefix, file_range.name, file_range.version


def _listed_file(file_range: FileRange) -> FileInfo:
    """Describe a whole file as the client has listed it. Any other gets no size, and so is not read ahead."""
    file = FileInfo(file_range.file, file_range.stop_offset, 0, etag_in(file_range.version))
    return file if file_range.is_whole_file and has_version(file, file_range.version) else file._replace(size=None)

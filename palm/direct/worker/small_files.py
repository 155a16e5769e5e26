"""Reads the small files of a split ahead, into the worker's cache. They stay there for the split's next turn."""

from __future__ import annotations

import time
from collections import deque
from math import ceil, inf
from typing import Hashable, Sequence

from palm.connectors.files.storage.block_cache import BLOCK_BYTES
from palm.connectors.files.storage.downloads import is_current
from palm.connectors.files.storage.locations import FileInfo
from palm.connectors.files.storage.read_ahead import Download, ReadAhead, is_recent, small_file_bytes
from palm.direct.messages import SplitRequest
from palm.direct.splits import FileRange, InputSplit, etag_in, has_version
from palm.direct.worker.file_access import FileAccess
from palm.direct.worker.storage import InputLocation
from palm.direct.worker.worker import BucketAnswers, Worker

MIN_TURN_FILES = 4
"""The window that the end of a turn leaves, because a turn continues until its first row has ended."""

MAX_GROUP_BYTES = 256 << 10
"""The size of a group of several files. A turn that ends early has downloaded the rest of its group in vain."""


class SmallFiles:
    """The downloads of one attempt. A file that has been cut or begun is left to be read in ranges.

    The unit of the read-ahead is a group of consecutive files, which is one file unless the location can fetch several.
    """

    def __init__(
        self, worker: Worker, access: FileAccess, request: SplitRequest, location: InputLocation, known: BucketAnswers
    ) -> None:
        self._known = known
        self._downloaded_at = known.downloaded_at
        self._worker = worker
        self._access = access
        self._request = request
        self._location = location
        self._ranges = {file_range.file: file_range for file_range in request.split.ranges}
        max_bytes = small_file_bytes(selects_columns="select" in request.options)
        self._files = list(map(_listed_file, request.split.ranges))
        groups = _grouped(self._files, location.max_group_files)
        self._groups = {group[0].name: group for group in groups}
        """Each group, by the name of its first file."""
        self._group_numbers = [number for number, group in enumerate(groups) for _ in group]
        self._read_ahead = ReadAhead(location, list(map(_as_one_file, groups)), self._fetch, max_bytes)
        self._taken_group: Download[set[str]] | None = None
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
        file, number = self._files[index], self._group_numbers[index]
        if index == 0 or number != self._group_numbers[index - 1]:
            reachable = self._estimate_reachable_files(index)
            later_files = min(reachable, max_files or reachable) - 1
            self._taken_group = self._read_ahead.take(number, 1 + ceil(later_files / len(self._groups[file.name])))
        taken = self._taken_group
        if taken is None or file.name not in taken.value:
            return None
        self._taken.append(file)
        # Only rows that still wait for the function can be left to the next turn.
        while len(self._taken) > 2 * (max_files or 1):
            self._discard(self._taken.popleft())
        blocks = self._cached_blocks(file)
        if blocks is None:  # other splits have needed the room
            return None
        self._location.downloaded = {file.name: b"".join(blocks)}
        return Download(file, taken.began_at, taken.ended_at)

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

    def _fetch(self, group: FileInfo) -> set[str]:
        """Download a group into the cache, and return the names of the files that have their listed versions there."""
        files = self._groups[group.name]
        for file in files:
            self._access.check_name(self._request.url, self._location, file.name)
        # Asking about each file of a group would cost more than downloading them again.
        if len(files) == 1 and self._cached_blocks(files[0]) is not None and self._is_current(files[0]):
            return {files[0].name}
        contents = self._location.download_group(files)
        for file in files:
            if file.name in contents:
                self._store(file, contents[file.name])
        return set(contents)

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


def _grouped(files: Sequence[FileInfo], max_files: int) -> list[list[FileInfo]]:
    groups: list[list[FileInfo]] = []
    group_bytes = inf
    for file in files:
        size_bytes = inf if file.size is None else file.size
        if group_bytes + size_bytes > MAX_GROUP_BYTES or len(groups[-1]) == max_files:
            groups.append([])
            group_bytes = 0
        groups[-1].append(file)
        group_bytes += size_bytes
    return groups


def _as_one_file(group: Sequence[FileInfo]) -> FileInfo:
    """Describe a group for `ReadAhead`."""
    return group[0] if len(group) == 1 else group[0]._replace(size=sum(file.size or 0 for file in group))


def _listed_file(file_range: FileRange) -> FileInfo:
    """Describe a whole file as the client has listed it. Any other gets no size, and so is not read ahead."""
    file = FileInfo(file_range.file, file_range.stop_offset, 0, etag_in(file_range.version))
    return file if file_range.is_whole_file and has_version(file, file_range.version) else file._replace(size=None)

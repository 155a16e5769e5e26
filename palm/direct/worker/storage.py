"""A worker's access to remote files. It downloads little more than it reads, and recognizes errors of the storage.

fsspec reads up to 50 MiB ahead in each file that it opens, and a job opens a file several times for each split.
"""

from __future__ import annotations

import io
import time
from contextlib import contextmanager, suppress
from typing import Any, Callable, Hashable, Iterator, Sequence
from weakref import WeakSet

from palm.connectors.files.storage.block_cache import BLOCK_BYTES, BlockCache
from palm.connectors.files.storage.downloads import download, open_version
from palm.connectors.files.storage.locations import CachedFile, FileInfo, Location, error_text, is_chained

MAX_READ_AHEAD_BLOCKS = 256

QUICK_READ_S = 0.25
"""The read-ahead grows while a download is used up in this time, so it holds about a second of the function's work."""

CACHE_BYTES = 96 << 20
"""Room for the largest piece of a file, which a worker first scans for its end, and then runs."""

_used_filesystems: WeakSet[Any] = WeakSet()
"""The S3 filesystems that have sent their first request. fsspec reuses them for later splits and jobs."""


class StorageError(OSError):
    """A filesystem has failed, as opposed to the content of a file. Its own exceptions have no common base class."""


class InputLocation(Location):
    """The input of one attempt, with the worker's own credentials. Call `expect` before opening a file."""

    has_growing_files = False
    """Whether a file that was downloaded whole may have been incomplete. An object in a bucket never is."""

    max_group_files = 1
    """The most files to pass to `download_group` and `check_group` at once."""

    def __init__(self, url: str, cache: BlockCache, known_directories: dict[str, bool]) -> None:
        super().__init__(url, {}, known_directories=known_directories)
        self._cache = cache
        self._key: Hashable = None
        self._file = FileInfo("", 0, 0)
        self._stop = 0
        self._object: Any = None
        """The filesystem's own file, once a download has needed it."""

    def expect(self, key: Hashable, info: FileInfo, stop: int) -> None:
        """Describe the next file: `key` identifies its content, and it will probably be read only up to `stop`."""
        self._key = key
        self._file = info
        self._stop = stop
        self._object = None

    def shared_file(self) -> CachedFile:
        return CachedFile(self._file, self._cache, self._key)

    @property
    def read_s(self) -> float:
        """The time that each file adds to `download_group`, if that has been measured, and otherwise 0."""
        return 0.0

    def download_group(self, files: Sequence[FileInfo]) -> dict[str, bytes]:
        """Return the listed versions of whole files by name. It may leave out one that fails, instead of raising."""
        return {file.name: download(self, file, 0, file.size or 0) for file in files}

    def check_group(self, names: Sequence[str]) -> dict[str, FileInfo | None]:
        """Return the `file_info` for each name. It may leave out one that fails, instead of raising."""
        return {name: self.file_info(name) for name in names}

    def _is_input_directory(self, path: str) -> bool:
        """Ask the bucket even about a known path if the filesystem is new, so that its first request runs alone.

        Before s3fs 2026.6, first requests that overlap each load the credentials, which fails for some roles. Calling
        `connect` is not enough, because 2026.2 and 2026.4 replace a client that has sent no request.
        """
        if not self.is_s3 or not self.fs.async_impl or self.fs in _used_filesystems:
            return super()._is_input_directory(path)
        is_directory = self._is_directory(path)
        _used_filesystems.add(self.fs)
        return is_directory

    def _open(self, name: str, mode: str) -> Any:
        if self.is_local:
            return super()._open(name, mode)
        if not self.has_buckets:  # other servers may not support ranges
            with _as_storage_error():
                return io.BufferedReader(_GuardedFile(super()._open(name, mode)), BLOCK_BYTES)
        return io.BufferedReader(_CachedFile(self._download, self._cache, self._key, self._file.size or 0, self._stop))

    def _download(self, start: int, stop: int) -> bytes:
        with _as_storage_error():
            if self._object is None:
                self._object = open_version(self, self._file)
            self._object.seek(start)
            return bytes(self._object.read(stop - start))


def drop_connections(url: str) -> bool:
    """Make fsspec connect again for a URL, and read its credentials again. Returns False for a local path."""
    from fsspec import get_filesystem_class
    from fsspec.core import split_protocol

    parts = url.split("::") if is_chained(url) else [url]
    protocols = {split_protocol(part)[0] for part in parts} - {None, "file", "local"}
    for protocol in protocols:
        with suppress(ImportError, ValueError):  # so it has no connection
            get_filesystem_class(protocol).clear_instance_cache()
    return bool(protocols)


@contextmanager
def _as_storage_error() -> Iterator[None]:
    try:
        yield
    except (OSError, MemoryError):
        raise
    except Exception as error:  # every filesystem has its own exceptions
        raise StorageError(error_text(error)) from error


class _CachedFile(io.RawIOBase):
    """An object in a bucket. `download` returns a range of its bytes."""

    def __init__(
        self, download: Callable[[int, int], bytes], cache: BlockCache, key: Hashable, size: int, expected_stop: int
    ) -> None:
        self._download = download
        self._cache = cache
        self._key = key
        self._size = size
        self._expected_stop_block = _blocks_for(expected_stop)
        self._position = 0
        self._read_ahead_blocks = 1
        self._next_block = -1
        """The block after the last download."""
        self._downloaded_at = 0.0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}
        if origins[whence] + offset < 0:
            raise OSError("cannot seek before the start of a file")  # zipfile relies on this
        self._position = origins[whence] + offset
        return self._position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._size:
            return 0
        number, start = divmod(self._position, BLOCK_BYTES)
        block = self._cache.get((self._key, number))
        if block is None:
            block = self._fetch(number, _blocks_for(start + len(buffer)))
        data = memoryview(block)[start : start + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _fetch(self, first: int, needed_blocks: int) -> bytes:
        """Download a block and some that follow it into the cache, and return the first."""
        limit = first + min(MAX_READ_AHEAD_BLOCKS, max(needed_blocks, self._choose_read_ahead(first)))
        stop = first + 1
        while stop < limit and self._cache.get((self._key, stop)) is None:
            stop += 1
        start_byte = first * BLOCK_BYTES
        stop_byte = min(stop * BLOCK_BYTES, self._size)
        data = self._download(start_byte, stop_byte)
        if len(data) != stop_byte - start_byte:
            raise StorageError(f"{stop_byte - start_byte} bytes were requested, but {len(data)} have arrived")
        for number, offset in enumerate(range(0, len(data), BLOCK_BYTES), first):
            self._cache.put((self._key, number), data[offset : offset + BLOCK_BYTES])
        self._next_block = stop
        self._downloaded_at = time.monotonic()
        return data[:BLOCK_BYTES]

    def _choose_read_ahead(self, first: int) -> int:
        if first != self._next_block or first == self._expected_stop_block:
            self._read_ahead_blocks = 1
        elif time.monotonic() - self._downloaded_at < QUICK_READ_S:
            self._read_ahead_blocks = min(4 * self._read_ahead_blocks, MAX_READ_AHEAD_BLOCKS)
        if first < self._expected_stop_block:  # another worker has the bytes after it
            return min(self._read_ahead_blocks, self._expected_stop_block - first)
        return self._read_ahead_blocks


def _blocks_for(size: int) -> int:
    return (size + BLOCK_BYTES - 1) // BLOCK_BYTES


class _GuardedFile(io.RawIOBase):
    """A file of any other remote filesystem, which raises only OSError when it is read."""

    def __init__(self, file: Any) -> None:
        self._file = file

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return bool(self._file.seekable())

    def tell(self) -> int:
        return int(self._file.tell())

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._file.seek(offset, whence)
        return self.tell()

    def readinto(self, buffer: Any) -> int:
        with _as_storage_error():
            data = self._file.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        self._file.close()
        super().close()

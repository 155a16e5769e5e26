"""Reads pieces of a shipped job's input for its workers, and only from the versions that the job has listed."""

from __future__ import annotations

import os
import threading
from contextlib import ExitStack, suppress
from typing import BinaryIO

from palm.connectors.files.storage.downloads import download
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.direct.splits import FileRange, etag_in, has_version, version_of
from palm.wire.shipping import FileResult

MAX_OPEN_STREAMS = 16
"""How many files stay open on a filesystem such as an archive. Each may have a buffer of several MiB."""


class ServedSource:
    """The source of one run. It is thread-safe, and raises the exceptions of its filesystem."""

    def __init__(self, location: Location) -> None:
        self.location = location
        self._has_random_access = location.is_local or location.has_buckets
        self._streams: dict[tuple[bytes, str], tuple[ExitStack, BinaryIO]] = {}
        """The open files by their names and versions, the most recently used last."""
        self._lock = threading.Lock()
        """Guards a filesystem without random access, which may have only one connection or file position."""

    def stat(self, file: FileRange) -> FileResult:
        with ExitStack() as stack:
            if not self._has_random_access:
                stack.enter_context(self._lock)
            info = self.location.file_info(file.file)
        if info is None:
            return FileResult()
        if info.size is None:
            raise OSError('its size is unknown, so it cannot be read in pieces: omit direct="shipped"')
        return FileResult(size=info.size, etag=etag_in(version_of(info)))

    def read(self, file: FileRange, start: int, size: int) -> bytes:
        if self.location.is_local:
            return self._read_local(file, start, size)
        if self.location.has_buckets:
            return self._read_object(file, start, start + size)
        with self._lock:
            return self._read_stream(file, start, size)

    def close(self) -> None:
        with self._lock:
            self._close_streams(keep=0)

    def _read_local(self, file: FileRange, start: int, size: int) -> bytes:
        with open(self.location.root + file.file, "rb") as opened:
            opened.seek(start)
            data = opened.read(size)
            status = os.fstat(opened.fileno())  # of the open file, because its name may have become a link to another
        _check_version(file, FileInfo(file.file, status.st_size, 0, written_at=status.st_mtime))
        return data

    def _read_object(self, file: FileRange, start: int, stop: int) -> bytes:
        location = self.location
        if location.is_s3:
            with suppress(Exception):  # this takes one request, but only the slower way repeats a broken response
                return download(location, FileInfo(file.file, stop, 0, etag_in(file.version)), start, stop)
        data = location.fs.cat_file(location.root + file.file, start=start, end=stop)
        _check_version(file, location.file_info(file.file))
        return bytes(data)

    def _read_stream(self, file: FileRange, start: int, size: int) -> bytes:
        """Keep the file open, because a member of an archive would be decompressed from its start for each piece."""
        key = file.name, file.version
        stack, stream = self._streams.pop(key) if key in self._streams else self._open_stream(file)
        with stack:
            stream.seek(start)
            data = stream.read(size)
            _check_version(file, self.location.file_info(file.file))
            self._streams[key] = stack.pop_all(), stream
        return data

    def _open_stream(self, file: FileRange) -> tuple[ExitStack, BinaryIO]:
        self._close_streams(keep=MAX_OPEN_STREAMS - 1)
        stack = ExitStack()
        return stack, stack.enter_context(self.location.open_for_reading(file.file, decompress=False))

    def _close_streams(self, keep: int) -> None:
        while len(self._streams) > keep:
            stack, _ = self._streams.pop(next(iter(self._streams)))
            stack.close()


def _check_version(file: FileRange, info: FileInfo | None) -> None:
    if info is None or not has_version(info, file.version):
        raise OSError("it has changed while it was being read")

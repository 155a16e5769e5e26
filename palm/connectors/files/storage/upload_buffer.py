"""Keeps a new object in memory until it is complete, so that one request can give it its final name.

A stream must never go to a final name, because closing it after an error would publish half a file.
"""

from __future__ import annotations

import io
from typing import Any, BinaryIO, Callable

MAX_BUFFER_BYTES = 32 << 20
"""Less than s3fs itself collects before it sends the first part of a stream."""


class UploadBuffer(io.RawIOBase):
    """A file for writing. If it grows beyond `MAX_BUFFER_BYTES`, all of it goes to `open_stream()` instead."""

    def __init__(self, open_stream: Callable[[], BinaryIO]) -> None:
        self._open_stream = open_stream
        self._memory = io.BytesIO()
        self._stream: BinaryIO | None = None
        self._size_bytes = 0

    def content(self) -> bytes | None:
        """Return all that has been written, or None if the stream has it."""
        return self._memory.getvalue() if self._stream is None else None

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._size_bytes

    def write(self, data: Any) -> int:
        size_bytes = memoryview(data).nbytes
        self._size_bytes += size_bytes
        if self._size_bytes <= MAX_BUFFER_BYTES:
            return self._memory.write(data)
        if self._stream is None:
            self._stream = self._open_stream()
            self._stream.write(self._memory.getvalue())
            self._memory.close()
        self._stream.write(data)
        return size_bytes

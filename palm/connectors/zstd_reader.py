"""Reads a Zstandard file with the package `zstandard`, whose own reader takes a cut-off file for a complete one."""

from __future__ import annotations

import io
from typing import Any, BinaryIO

_INPUT_BYTES = 1 << 10
"""The package cannot limit the size of its output. This much input expands to 32 MiB at most."""


class ZstdReader(io.RawIOBase):
    """The content of all frames in `file`. Like the standard library's readers, it raises EOFError within a frame."""

    def __init__(self, file: BinaryIO) -> None:
        import zstandard

        self._file = file
        self._decompressor = zstandard.ZstdDecompressor()
        self._frame: Any = self._decompressor.decompressobj()
        self._is_in_frame = False
        self._output = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._output:
            data = (self._frame.eof and self._frame.unused_data) or self._file.read(_INPUT_BYTES)
            if not data and self._is_in_frame:
                raise EOFError("the compressed file ends in the middle of a frame")
            if not data:
                return 0
            if self._frame.eof:
                self._frame = self._decompressor.decompressobj()
            self._output = memoryview(self._frame.decompress(data))
            self._is_in_frame = not self._frame.eof
        size = min(len(buffer), len(self._output))
        buffer[:size], self._output = self._output[:size], self._output[size:]
        return size

"""Reads the compressed files whose libraries would take a damaged file for a complete one.

`bz2` and `lzma` ignore the rest of a file if a later member is damaged or follows padding. The package `zstandard`
ignores a cut.
"""

from __future__ import annotations

import io
import sys
from typing import Any, BinaryIO

_INPUT_BYTES = 1 << 10
"""`zstandard` cannot limit the size of its output. This much input expands to 32 MiB at most."""

_PADDING = b"\0\r\n"
"""The bytes that may follow a member. They hold no data, and no member begins with one."""

_SKIP_BYTES = 1 << 20


class MemberReader(io.RawIOBase):
    """The content of all members in `file`, whose `compression` is `"bz2"`, `"xz"` or `"zstd"`.

    Reading raises EOFError if the file ends within a member, and the library's error if a member is damaged.
    """

    def __init__(self, file: BinaryIO, compression: str) -> None:
        self._file = file
        self._new_member = _decompressor_class(compression)
        self._member = self._new_member()
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return self._file.seekable()

    def tell(self) -> int:
        return self._position

    def readinto(self, buffer: Any) -> int:
        output = self._decompress(len(buffer))
        buffer[: len(output)] = output
        return len(output)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Decompress up to an offset. To go backwards, start again at the beginning of the file."""
        if whence == io.SEEK_END:
            self.seek(sys.maxsize)
        if whence != io.SEEK_SET:
            offset += self._position
        if offset < self._position:
            self._file.seek(0)
            self._member, self._position = self._new_member(), 0
        while self._decompress(min(offset - self._position, _SKIP_BYTES)):
            pass
        return self._position

    def _decompress(self, max_bytes: int) -> bytes:
        """Return the next bytes of the content, or none at its end."""
        output = b""
        while max_bytes > 0 and not output:
            data = b""
            if self._member.eof:
                if not (data := self._skip_padding()):
                    break
                self._member = self._new_member()
            elif self._member.needs_input and not (data := self._file.read(_INPUT_BYTES)):
                raise EOFError("the compressed file ends in the middle of a member")
            output = self._member.decompress(data, max_bytes)
        self._position += len(output)
        return output

    def _skip_padding(self) -> bytes:
        """Return the first bytes of the next member, or none at the end of the file."""
        data: bytes = self._member.unused_data.lstrip(_PADDING)
        while not data and (block := self._file.read(_INPUT_BYTES)):
            data = block.lstrip(_PADDING)
        return data


def _decompressor_class(compression: str) -> Any:
    # Imported late, because a build of Python may lack either module.
    if compression == "bz2":
        from bz2 import BZ2Decompressor

        return BZ2Decompressor
    if compression == "xz":
        from lzma import LZMADecompressor

        return LZMADecompressor
    return _ZstdFrame


class _ZstdFrame:
    """Gives the decompressor of `zstandard` the interface of those in the standard library."""

    def __init__(self) -> None:
        import zstandard

        self._frame = zstandard.ZstdDecompressor().decompressobj()
        self._output = memoryview(b"")
        self.eof, self.needs_input, self.unused_data = False, True, b""

    def decompress(self, data: bytes, max_bytes: int) -> bytes:
        if data:
            self._output = memoryview(self._frame.decompress(data))
        output, self._output = self._output[:max_bytes], self._output[max_bytes:]
        self.needs_input = not self._output
        self.eof, self.unused_data = self._frame.eof and self.needs_input, self._frame.unused_data
        return bytes(output)

"""A store value that can be appended to in time proportional to the number of appended bytes.

In memory, successive versions of a value share one buffer. On disk, a value is stored in fixed-size blocks, and
appending does not rewrite the blocks that are already full.
"""

from __future__ import annotations

from typing import Iterator

BLOCK_BYTES = 16 * 1024
"""The size of the blocks in which appended values are stored on disk. A value that is no larger than one block is
copied and rewritten in full on each append, because doing so costs no more than writing one block. The block size is
part of the on-disk format.
"""


class AppendBuffer:
    """One immutable version of a value: a prefix of a shared, append-only buffer."""

    __slots__ = ("_buffer", "_size")

    def __init__(self, buffer: bytearray) -> None:
        """Wrap `buffer` without copying it. The caller must not use the buffer afterwards."""
        self._buffer = buffer
        self._size = len(buffer)
        """The length of this version of the value. Any further bytes in the shared buffer belong to later versions."""

    def appended(self, data: bytes) -> AppendBuffer:
        """Return a new version of the value, with the bytes `data` appended."""
        buffer = self._buffer
        if len(buffer) != self._size:  # an earlier append was rolled back
            buffer = buffer[: self._size]
        buffer += data
        return AppendBuffer(buffer)

    def blocks(self, written_bytes: int) -> Iterator[tuple[int, bytes]]:
        """Yield the index and content of each block of the value that must still be written to disk. `written_bytes` is
        the number of bytes at the start of the value that are already on disk.

        This generator can safely be consumed on another thread, because slicing a bytearray is atomic.
        """
        for number in range(written_bytes // BLOCK_BYTES, block_count(self._size)):
            first = number * BLOCK_BYTES
            yield number, bytes(self._buffer[first : min(self._size, first + BLOCK_BYTES)])

    def __bytes__(self) -> bytes:
        return bytes(self._buffer[: self._size])

    def __len__(self) -> int:
        return self._size

    def __repr__(self) -> str:
        return repr(bytes(self))

    def __eq__(self, other: object) -> bool:
        """Compare two `AppendBuffer` objects by content. An `AppendBuffer` never equals a `bytes` object, because the
        two types are stored differently on disk.
        """
        return isinstance(other, AppendBuffer) and bytes(self) == bytes(other)

    def __hash__(self) -> int:
        return hash(bytes(self))


Value = bytes | AppendBuffer


def append(value: Value, data: bytes) -> Value:
    if isinstance(value, AppendBuffer):
        return value.appended(data)
    return value + data if len(value) + len(data) <= BLOCK_BYTES else AppendBuffer(bytearray(value) + data)


def append_buffer_bytes(value: Value | None) -> int:
    """Return the length of `value` if it is an `AppendBuffer`, and 0 otherwise. Only `AppendBuffer` values are stored
    on disk in blocks.
    """
    return len(value) if isinstance(value, AppendBuffer) else 0


def block_count(size: int) -> int:
    return -(-size // BLOCK_BYTES)

"""A store value that can be appended to in time proportional to the appended bytes.

In memory, successive versions share one buffer. On disk, they share the blocks that were already full.
"""

from __future__ import annotations

from typing import Iterator

BLOCK_BYTES = 16 * 1024
"""Values up to this size are copied and written whole, which costs no more than writing one block. This number is part
of the on-disk format.
"""


class AppendBuffer:
    """One immutable version of a value: a prefix of a shared, append-only buffer."""

    __slots__ = ("_buffer", "_size")

    def __init__(self, buffer: bytearray) -> None:
        """Take ownership of `buffer`."""
        self._buffer = buffer
        self._size = len(buffer)
        """The length of this version. Any further bytes in the buffer belong to later versions."""

    def plus(self, more: bytes) -> AppendBuffer:
        """Return a new version with `more` appended."""
        buffer = self._buffer
        if len(buffer) != self._size:  # an earlier append was rolled back
            buffer = buffer[: self._size]
        buffer += more
        return AppendBuffer(buffer)

    def blocks(self, known: int) -> Iterator[tuple[int, bytes]]:
        """Yield the index and content of each block that was not yet full when the value had `known` bytes.

        It is safe to iterate on another thread, because slicing a bytearray is atomic.
        """
        for number in range(known // BLOCK_BYTES, blocks_of(self._size)):
            first = number * BLOCK_BYTES
            yield number, bytes(self._buffer[first : min(self._size, first + BLOCK_BYTES)])

    def __bytes__(self) -> bytes:
        return bytes(self._buffer[: self._size])

    def __len__(self) -> int:
        return self._size

    def __repr__(self) -> str:
        return repr(bytes(self))

    def __eq__(self, other: object) -> bool:
        """Compare by content. Plain bytes never compare equal, because they are stored in a different form on disk."""
        return isinstance(other, AppendBuffer) and bytes(self) == bytes(other)

    def __hash__(self) -> int:
        return hash(bytes(self))


Value = bytes | AppendBuffer


def append(value: Value, more: bytes) -> Value:
    if isinstance(value, AppendBuffer):
        return value.plus(more)
    return value + more if len(value) + len(more) <= BLOCK_BYTES else AppendBuffer(bytearray(value) + more)


def grown_bytes(value: Value | None) -> int:
    """Return the number of bytes of the value that are stored in blocks."""
    return len(value) if isinstance(value, AppendBuffer) else 0


def blocks_of(size: int) -> int:
    return -(-size // BLOCK_BYTES)

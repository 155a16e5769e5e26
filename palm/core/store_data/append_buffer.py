"""A value that grows at its end, for the cost of the appended bytes.

Later states share the bytes of earlier ones in memory, and on disk the blocks that were full already.
"""

from __future__ import annotations

from typing import Iterator

BLOCK_BYTES = 16 * 1024
"""Shorter values are copied and written whole, which costs no more than a block does. The stored data depend on this
number."""


class AppendBuffer:
    """One state of such a value: the first bytes of a buffer from which nothing is ever removed."""

    __slots__ = ("_buffer", "_size")

    def __init__(self, buffer: bytearray) -> None:
        """The value owns `buffer` from now on."""
        self._buffer = buffer
        self._size = len(buffer)
        """0 <= _size <= len(_buffer): the bytes after it belong to later states."""

    def plus(self, more: bytes) -> AppendBuffer:
        """The value with these bytes appended. This state does not change."""
        buffer = self._buffer
        if len(buffer) != self._size:  # something else was appended, and taken back
            buffer = buffer[: self._size]
        buffer += more
        return AppendBuffer(buffer)

    def blocks(self, known: int) -> Iterator[tuple[int, bytes]]:
        """The blocks that were not full when the value had `known` bytes, by their numbers. May be read on another
        thread, as a slice is taken in one step."""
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
        """Never equal to plain bytes, as a disk holds the two in different forms."""
        return isinstance(other, AppendBuffer) and bytes(self) == bytes(other)

    def __hash__(self) -> int:
        return hash(bytes(self))


Value = bytes | AppendBuffer


def append(value: Value, more: bytes) -> Value:
    if isinstance(value, AppendBuffer):
        return value.plus(more)
    return value + more if len(value) + len(more) <= BLOCK_BYTES else AppendBuffer(bytearray(value) + more)


def grown_bytes(value: Value | None) -> int:
    """How many bytes of the value are stored in blocks."""
    return len(value) if isinstance(value, AppendBuffer) else 0


def blocks_of(size: int) -> int:
    return -(-size // BLOCK_BYTES)

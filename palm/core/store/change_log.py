"""The latest changes of a store, for clients that watch it, and for copies that are a little behind."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Iterator, NamedTuple

from palm.core.store_data.append_buffer import grown_bytes
from palm.core.store_data.protocol import WriteResult
from palm.core.store_data.rows import Dropped, Held, LogEntry, Position, Row

PAGE_BYTES = 4 * 1024 * 1024
"""The most bytes of values in one answer to a watch."""

HISTORY = 65_536
HISTORY_BYTES = 64 * 1024 * 1024

ROW_BYTES = 64


class _Past(NamedTuple):
    """An entry, what it did, and how many bytes are kept for it."""

    entry: LogEntry
    changes: tuple[WriteResult, ...]
    weight: int


class ChangeLog:
    """The latest entries, with consecutive versions."""

    def __init__(self) -> None:
        self.before = Position()
        """The position before the first entry here."""
        self._entries: deque[_Past] = deque()
        """At most `HISTORY` entries, and at most `HISTORY_BYTES`."""
        self._bytes = 0
        """The sum of the entries' weights."""

    def begin(self, position: Position) -> None:
        """The log begins after that position."""
        self.before = position

    def add(self, entry: LogEntry, changes: tuple[WriteResult, ...], rows: list[Row]) -> None:
        past = _Past(entry, changes, _weight(entry, changes, rows))
        self._entries.append(past)
        self._bytes += past.weight
        while len(self._entries) > HISTORY or self._bytes > HISTORY_BYTES:
            oldest = self._entries.popleft()
            self._bytes -= oldest.weight
            self.before = oldest.entry.position

    def take_back(self) -> None:
        """Remove the last entry, which was undone."""
        if self._entries:
            self._bytes -= self._entries.pop().weight

    def holds(self, position: Position) -> bool:
        """Whether all entries after that position are here, and at least one."""
        place = position.version - self.before.version
        if not 0 <= place < len(self._entries):
            return False
        return position == (self.before if place == 0 else self._entries[place - 1].entry.position)

    def since(self, position: Position) -> Iterator[LogEntry]:
        """The entries after that position. `holds` must be true of it, or it must be the position of the last entry."""
        return (past.entry for past in self._behind(position.version))

    def concerns(self, prefix: str, after: int) -> bool:
        """Whether a key with that prefix changed after version `after`."""
        return any(_concerns(change, prefix) for past in self._behind(after) for change in past.changes)

    def page(self, prefix: str, after: int) -> tuple[tuple[WriteResult, ...], int | None]:
        """The changes of keys with that prefix after version `after`, and the version up to which they are complete if
        there are more."""
        changes: list[WriteResult] = []
        size = 0
        for entry, made, _ in self._behind(after):
            size += sum(len(change.value) for change in made)
            if changes and size > PAGE_BYTES:
                return tuple(changes), entry.position.version - 1
            changes += [change for change in made if _concerns(change, prefix)]
        return tuple(changes), None

    def _behind(self, version: int) -> Iterator[_Past]:
        """The entries after that version."""
        return islice(self._entries, max(0, version - self.before.version), None)


def _concerns(change: WriteResult, prefix: str) -> bool:
    return change.key.startswith(prefix) or (change.kind == "drop" and prefix.startswith(change.key))


def _weight(entry: LogEntry, changes: tuple[WriteResult, ...], rows: list[Row]) -> int:
    """A grown value belongs to the store, and once another takes its place to whoever did that."""
    made = sum(len(change.value) for change in changes if not grown_bytes(change.value))
    left = sum(row.grown for row in rows if isinstance(row, Held) and not (row.item and grown_bytes(row.item.value)))
    dropped = sum(row.items.grown for row in rows if isinstance(row, Dropped))
    return ROW_BYTES + len(entry.request.value) + made + left + dropped

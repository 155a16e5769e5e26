"""A log of a store's recent changes, used to answer watch requests and to update replicas that are slightly behind."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Iterator, NamedTuple

from palm.core.store_data.append_buffer import append_buffer_bytes
from palm.core.store_data.protocol import WriteResult
from palm.core.store_data.rows import DroppedRange, KeyRow, LogEntry, Position, Row

PAGE_BYTES = 4 * 1024 * 1024
"""Maximum total size of the values in one reply to a watch request."""

MAX_HISTORY_ENTRIES = 65_536
MAX_HISTORY_BYTES = 64 * 1024 * 1024

ROW_BYTES = 64


class _RetainedEntry(NamedTuple):
    """A log entry, together with the entry's changes to the store and the number of bytes of memory that retaining the
    entry uses.
    """

    entry: LogEntry
    changes: tuple[WriteResult, ...]
    size_bytes: int


class ChangeLog:
    """A bounded log of the most recent writes to a store. The entries have consecutive version numbers."""

    def __init__(self) -> None:
        self.start = Position()
        """The log position just before the oldest entry that is still retained."""
        self._entries: deque[_RetainedEntry] = deque()
        """The retained log entries, limited to `MAX_HISTORY_ENTRIES` entries and `MAX_HISTORY_BYTES` bytes."""
        self._bytes = 0
        """The memory used by the retained entries, in bytes."""

    def add(self, entry: LogEntry, changes: tuple[WriteResult, ...], rows: list[Row]) -> None:
        retained = _RetainedEntry(entry, changes, _size_bytes(entry, changes, rows))
        self._entries.append(retained)
        self._bytes += retained.size_bytes
        while len(self._entries) > MAX_HISTORY_ENTRIES or self._bytes > MAX_HISTORY_BYTES:
            oldest = self._entries.popleft()
            self._bytes -= oldest.size_bytes
            self.start = oldest.entry.position

    def remove_last(self) -> None:
        """Remove the newest log entry, after its write has been rolled back."""
        if self._entries:
            self._bytes -= self._entries.pop().size_bytes

    def has_position(self, position: Position) -> bool:
        """Whether `position` is in this log and is followed by at least one entry."""
        index = position.version - self.start.version
        if not 0 <= index < len(self._entries):
            return False
        return position == (self.start if index == 0 else self._entries[index - 1].entry.position)

    def entries_since(self, position: Position) -> Iterator[LogEntry]:
        """Return the log entries that come after `position`.

        The position must be one for which `has_position()` returns True, or the position of the newest entry.
        """
        return (retained.entry for retained in self._entries_after(position.version))

    def has_changes(self, prefix: str, after: int) -> bool:
        """Whether any key that starts with `prefix` has changed since the store version given by `after`."""
        return any(_affects(change, prefix) for retained in self._entries_after(after) for change in retained.changes)

    def page(self, prefix: str, after: int) -> tuple[tuple[WriteResult, ...], int | None]:
        """Return one page of the changes to keys that start with `prefix`, beginning after the store version `after`.

        The return value is a pair of the changes and the last store version that the page covers. The version in the
        returned pair is None if no more pages follow.
        """
        changes: list[WriteResult] = []
        size = 0
        for entry, entry_changes, _ in self._entries_after(after):
            size += sum(len(change.value) for change in entry_changes)
            if changes and size > PAGE_BYTES:
                return tuple(changes), entry.position.version - 1
            changes += [change for change in entry_changes if _affects(change, prefix)]
        return tuple(changes), None

    def _entries_after(self, version: int) -> Iterator[_RetainedEntry]:
        """Return the entries after `version`."""
        return islice(self._entries, max(0, version - self.start.version), None)


def _affects(change: WriteResult, prefix: str) -> bool:
    return change.key.startswith(prefix) or (change.kind == "drop" and prefix.startswith(change.key))


def _size_bytes(entry: LogEntry, changes: tuple[WriteResult, ...], rows: list[Row]) -> int:
    """Return the memory, in bytes, needed to keep an entry in the change log.

    If a value is an `AppendBuffer`, the log shares the value's memory with the store. That memory is therefore counted
    only for the log entry that replaces or deletes the value.
    """
    written = sum(len(change.value) for change in changes if not append_buffer_bytes(change.value))
    freed = sum(
        row.appended_bytes
        for row in rows
        if isinstance(row, KeyRow) and not (row.item and append_buffer_bytes(row.item.value))
    )
    dropped = sum(row.items.appended_bytes for row in rows if isinstance(row, DroppedRange))
    return ROW_BYTES + entry.request.size + written + freed + dropped

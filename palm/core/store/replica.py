"""One replica of a store, and the commands that replicas exchange.

A replica accepts log entries and snapshots only from the primary with the highest term that it has seen. This fences
off a deposed primary, whatever its clock says. Disk writes use group commit: one commit runs at a time, and changes
made in the meantime go into the next. Elections and the in-sync set are handled elsewhere.
"""

from __future__ import annotations

from itertools import chain
from typing import Iterable, NamedTuple, Sequence

from palm.core.effect import Persist
from palm.core.store.key_value import StoreCopy
from palm.core.store.snapshot import Snapshot, SnapshotDifference
from palm.core.store_data.items import Block
from palm.core.store_data.protocol import Reply
from palm.core.store_data.rows import DroppedRange, LogEntry, Position, Row

FUNCTION = "_copy"
"""The function name under which a server's instances send replication commands to each other."""

MAX_APPEND_ENTRIES = 256
MAX_APPEND_BYTES = 1024 * 1024

BLOCKS_FREED_PER_EVENT = 32
"""Number of blocks of deleted keys that are freed per event. Freeing millions of keys at once would stall the
instance.
"""


class TermRequest(NamedTuple):
    """Asks a replica to report its position and to reject commands from earlier terms from now on."""

    term: int


class Append(NamedTuple):
    """Tells a replica to apply log entries that follow the position `before`."""

    term: int
    before: Position
    entries: tuple[LogEntry, ...]


class SnapshotChunk(NamedTuple):
    """One chunk of a snapshot, numbered from 0. With the last chunk, the snapshot replaces the replica's content."""

    term: int
    number: int
    last: bool
    rows: tuple[Row, ...]


class Fetch(NamedTuple):
    """Asks a replica for one chunk of its snapshot."""

    term: int
    number: int


class State(NamedTuple):
    """A replica's status.

    `position` is the last log position on its disk, if it has a disk. `term` is the highest election term that it has
    seen.
    """

    term: int
    copy: str
    durable: bool
    position: Position
    epoch: int
    error: str = ""
    """The reason why the replica could not store the last changes, if any."""
    extended: bool = True
    """Whether the replica can apply entries for which `Request.is_extended` is true."""


Command = TermRequest | Append | SnapshotChunk | Fetch
Answer = State | SnapshotChunk


class Replica:
    """One replica: the store's content, plus group commit to disk and rollback if a commit fails.

    A durable replica keeps its `name` across restarts. An in-memory one is named after its process's peer ID.
    """

    def __init__(self, name: str, store: StoreCopy, *, durable: bool) -> None:
        self.name = name
        self.store = store
        self.durable = durable
        self.persisted = store.position
        """The position that is on disk. For an in-memory replica, the position of `store`."""
        self.error = ""
        """The reason why the last commit failed, or "" after a successful write."""
        self._dirty: list[Iterable[Row]] = []
        """Rows for the next commit."""
        self._back: list[StoreCopy | list[Row]] = []
        """Undo information for the changes that are not on disk yet, oldest first."""
        self._writing = 0
        """The number of leading entries of `_back` that the running commit covers, or 0 if none is running."""
        self._target = store.position
        """The position that will be on disk when the running commit completes."""
        self._ticket = 0
        """The number of the last commit."""
        self._image: Snapshot | None = None
        """The snapshot that another instance is currently fetching."""
        self._left: list[Block] = []
        """Unused blocks that are waiting to be freed."""
        self._expected = 0
        """The index of the next expected snapshot chunk, or -1 after the last."""
        self._incoming = StoreCopy()
        """The snapshot that is being received."""

    def apply(self, entry: LogEntry) -> Reply:
        reply, rows, before = self.store.apply(entry)
        self._changed(rows, before)
        return reply

    def replace(self, store: StoreCopy) -> None:
        """Replace the whole content with `store`."""
        old = self.store
        self.store = store
        self._changed(SnapshotDifference(old, store) if self.durable else [], old)

    def _changed(self, rows: Iterable[Row], back: StoreCopy | list[Row]) -> None:
        self.error = ""
        if not self.durable:
            self.persisted = self.store.position
            self._free_later(back)
            return
        self._dirty.append(rows)
        self._back.append(back)

    def write(self) -> list[Persist]:
        """Start the next disk commit, if one is due. A commit has no rows if a snapshot replaced identical content."""
        del self._left[-BLOCKS_FREED_PER_EVENT:]
        if self._writing or not self._back:
            return []
        self._ticket += 1
        rows, self._dirty = self._dirty, []
        self._writing = len(self._back)
        self._target = self.store.position
        return [Persist(self._ticket, chain.from_iterable(rows))]

    def written(self, ticket: int, error: str) -> bool:
        """Handle the completion of a commit. If it failed, roll back everything that is not on disk and return
        False.
        """
        if ticket != self._ticket or not self._writing:
            return True
        done, self._writing = self._writing, 0
        if not error:
            for back in self._back[:done]:
                self._free_later(back)
            del self._back[:done]
            self.persisted = self._target
            return True
        for back in reversed(self._back):
            if isinstance(back, StoreCopy):
                self.store = back
            else:
                self.store.undo(back)
        self._back, self._dirty = [], []
        self.error = error
        return False

    def _free_later(self, back: StoreCopy | list[Row]) -> None:
        """Schedule the blocks of an earlier state to be freed, now that a rollback to it is impossible."""
        if isinstance(back, StoreCopy):
            self._left += back.items.blocks
        else:
            self._left += [block for row in back if isinstance(row, DroppedRange) for block in row.items.blocks]

    @property
    def is_persisted(self) -> bool:
        """Whether all changes are on disk."""
        return not self._back or not self.durable

    def follow(self, command: Append | SnapshotChunk) -> None:
        """Apply as much of the primary's command as possible. `state` then reports the resulting position."""
        if isinstance(command, Append):
            self._append(command.before, command.entries)
        else:
            whole = self.assemble(command)
            if whole is not None:
                self.replace(whole)

    def _append(self, before: Position, entries: Sequence[LogEntry]) -> None:
        if before == self.store.position:
            for entry in entries:
                self.apply(entry)
            return
        # A resent command may overlap with entries that were already applied.
        for place, entry in enumerate(entries):
            if entry.position == self.store.position:
                for later in entries[place + 1 :]:
                    self.apply(later)
                return

    def assemble(self, image: SnapshotChunk) -> StoreCopy | None:
        """Add the next chunk of a snapshot. Return the complete store after the last chunk, otherwise None."""
        if image.number == 0:
            self._free_later(self._incoming)
            self._incoming, self._expected = StoreCopy(), 0
        if image.number != self._expected:
            return None
        self._expected += 1
        self._incoming.load(image.rows)
        if not image.last:
            return None
        whole, self._incoming, self._expected = self._incoming, StoreCopy(), -1
        whole.complete()
        return whole

    def piece(self, term: int, number: int) -> SnapshotChunk:
        """Return one chunk of a snapshot. The snapshot is taken when chunk 0 is requested."""
        if number == 0 or self._image is None:
            self._image = Snapshot(self.store)
        rows, last = self._image.piece(number)
        if last:
            self._image = None  # a repeated request takes a new, identical one: nothing is written meanwhile
        return SnapshotChunk(term, number, last, rows)

    def state(self, term: int) -> State:
        return State(term, self.name, self.durable, self.persisted, self.store.epoch, self.error)


def batch_of(entries: Iterable[LogEntry]) -> tuple[LogEntry, ...]:
    """Return the leading entries that fit in one command, and always at least one."""
    batch: list[LogEntry] = []
    size = 0
    for entry in entries:
        size += entry.request.size
        if batch and size > MAX_APPEND_BYTES:
            break
        batch.append(entry)
        if len(batch) >= MAX_APPEND_ENTRIES:
            break
    return tuple(batch)

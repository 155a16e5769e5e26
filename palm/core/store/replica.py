"""One replica of a store, and the commands that replicas exchange.

A replica accepts log entries and snapshots only from the primary with the highest election term that the replica has
seen. Comparing election terms keeps a deposed primary from changing any replica, even if that primary's clock is wrong.
Disk writes use group commit: one commit runs at a time, and changes made in the meantime go into the next commit.
Leader elections and the choice of in-sync replicas are handled in other modules.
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
"""Maximum number of blocks of deleted keys whose memory is freed while handling one event. Freeing millions of keys at
once would stall the instance.
"""


class TermRequest(NamedTuple):
    """Asks a replica to report its log position, and from now on to reject commands from primaries of earlier election
    terms.
    """

    term: int


class Append(NamedTuple):
    """Tells a replica to apply a batch of log entries. `before` is the log position just before the first entry."""

    term: int
    before: Position
    entries: tuple[LogEntry, ...]


class SnapshotChunk(NamedTuple):
    """One chunk of a snapshot of the store. Chunks are numbered from 0. When the last chunk arrives, the receiving
    replica replaces its content with the snapshot.
    """

    term: int
    number: int
    last: bool
    rows: tuple[Row, ...]


class Fetch(NamedTuple):
    """Asks a replica for one chunk of its snapshot."""

    term: int
    number: int


class State(NamedTuple):
    """The status that a replica reports to the primary.

    `position` is the last log position that the replica has written to disk or, for an in-memory replica, has applied.
    `term` is the highest election term that the replica has seen.
    """

    term: int
    copy: str
    durable: bool
    position: Position
    epoch: int
    error: str = ""
    """The reason why the replica could not store the last changes, if any."""
    extended: bool = True
    """Whether the replica runs a release that supports the newer store operations, such as compare-and-set (see
    `Request.is_extended`).
    """


Command = TermRequest | Append | SnapshotChunk | Fetch
Answer = State | SnapshotChunk


class Replica:
    """One replica of a store: holds the content, writes changes to disk with group commit, and rolls them back if a
    commit fails.

    A replica that is stored on disk keeps its `name` across restarts. An in-memory replica uses the ID of its process
    as its name.
    """

    def __init__(self, name: str, store: StoreCopy, *, durable: bool) -> None:
        self.name = name
        self.store = store
        self.durable = durable
        self.persisted = store.position
        """The last log position that has been written to disk. For an in-memory replica, this is simply the current log
        position.
        """
        self.error = ""
        """The reason why the last disk commit failed, or "" after a successful write."""
        self._dirty: list[Iterable[Row]] = []
        """The changed rows that the next disk commit will write."""
        self._back: list[StoreCopy | list[Row]] = []
        """Undo information for the changes that are not on disk yet, oldest first."""
        self._writing = 0
        """The number of changes that the running disk commit is writing, or 0 if no commit is running. The undo
        information for the changes being committed is at the start of the `_back` list.
        """
        self._target = store.position
        """The log position that will be on disk when the running commit completes."""
        self._ticket = 0
        """The sequence number of the most recently started disk commit."""
        self._image: Snapshot | None = None
        """The snapshot that another instance is currently fetching."""
        self._left: list[Block] = []
        """Blocks of deleted or replaced keys whose memory has not been freed yet."""
        self._expected = 0
        """The index of the snapshot chunk that is expected next, or -1 after the last chunk has arrived."""
        self._incoming = StoreCopy()
        """The snapshot that is being received."""

    def apply(self, entry: LogEntry) -> Reply:
        reply, rows, before = self.store.apply(entry)
        self._changed(rows, before)
        return reply

    def replace(self, store: StoreCopy) -> None:
        """Replace the whole content of this replica with `store`."""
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
        """Start the next disk commit, if there are unsaved changes and no commit is running.

        The commit may be empty, if the only change was loading a snapshot identical to the existing content.
        """
        del self._left[-BLOCKS_FREED_PER_EVENT:]
        if self._writing or not self._back:
            return []
        self._ticket += 1
        rows, self._dirty = self._dirty, []
        self._writing = len(self._back)
        self._target = self.store.position
        return [Persist(self._ticket, chain.from_iterable(rows))]

    def written(self, write_id: int, error: str) -> bool:
        """Handle the completion of a disk commit. If the commit failed, roll back every change that is not on disk and
        return False.
        """
        if write_id != self._ticket or not self._writing:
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
        """Schedule the memory of deleted or replaced keys to be freed gradually, now that no rollback can need those
        keys.
        """
        if isinstance(back, StoreCopy):
            self._left += back.items.blocks
        else:
            self._left += [block for row in back if isinstance(row, DroppedRange) for block in row.items.blocks]

    @property
    def is_persisted(self) -> bool:
        """Whether all changes are on disk."""
        return not self._back or not self.durable

    def follow(self, command: Append | SnapshotChunk) -> None:
        """Apply as much of a replication command from the primary as possible. Call `state()` afterwards to get the log
        position that the replica has reached.
        """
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
    """Return as many of the first log entries as fit in one replication command. The first entry is included even if it
    exceeds the size limit.
    """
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

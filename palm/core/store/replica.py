"""One copy of a store, and what copies say to each other.

Whoever holds a copy takes entries and images from the leader of the highest term that it has heard of, and from nobody
else: this is what makes an old leader harmless, whatever its clock says. Writes to disk are grouped: one is under way
at a time, and what comes meanwhile goes with the next. Nothing here decides who leads, or which copies count.
"""

from __future__ import annotations

from itertools import chain
from typing import Iterable, NamedTuple, Sequence

from palm.core.effect import Persist
from palm.core.store.key_value import StoreCopy
from palm.core.store.snapshot import Snapshot, SnapshotDifference
from palm.core.store_data.items import Block
from palm.core.store_data.protocol import Reply
from palm.core.store_data.rows import Dropped, LogEntry, Position, Row

FUNCTION = "_copy"
"""The name under which the instances of a server send one another commands for their copies."""

IMAGE_ROWS = 256
IMAGE_BYTES = 1024 * 1024

FREED_BLOCKS = 32
"""How many blocks of deleted keys are freed with each event. To free millions of keys at once would take a while."""


class TermRequest(NamedTuple):
    """Say how far you are, and obey no leader of an earlier term from now on."""

    term: int


class Append(NamedTuple):
    """Apply these entries, which follow `before`."""

    term: int
    before: Position
    entries: tuple[LogEntry, ...]


class Image(NamedTuple):
    """A piece of a whole copy, from number 0 on. The last piece replaces what was there."""

    term: int
    number: int
    last: bool
    rows: tuple[Row, ...]


class Fetch(NamedTuple):
    """Send that piece of your copy."""

    term: int
    number: int


class State(NamedTuple):
    """How far a copy is: what its disk holds, if it has one. `term` is the highest that it has heard of."""

    term: int
    copy: str
    durable: bool
    position: Position
    epoch: int
    error: str = ""
    """Why it could not keep what it was last sent."""


Word = TermRequest | Append | Image | Fetch
Answer = State | Image


class Replica:
    """One copy of a store. A copy on a disk keeps its `name` over restarts; one in memory has the name of its process
    life."""

    def __init__(self, name: str, store: StoreCopy, *, durable: bool) -> None:
        self.name = name
        self.store = store
        self.durable = durable
        self.kept = store.position
        """The position that the disk holds; without a disk, that of `store`."""
        self.error = ""
        """Why the disk refused the last write; "" after one that succeeded."""
        self._dirty: list[Iterable[Row]] = []
        """Rows for the next commit."""
        self._back: list[StoreCopy | list[Row]] = []
        """How to undo what the disk does not hold yet, oldest first."""
        self._writing = 0
        """0 <= _writing <= len(_back): how many of `_back` the present commit covers; 0 where there is none."""
        self._target = store.position
        """The position that the disk holds after the present commit."""
        self._ticket = 0
        """The number of the last commit."""
        self._image: Snapshot | None = None
        """The copy that another instance fetches, while it does."""
        self._left: list[Block] = []
        """Blocks that nobody needs any more, to be freed."""
        self._expected = 0
        """The next piece of a copy that is fetched; -1 after the last."""
        self._coming = StoreCopy()
        """The fetched pieces, until all are there."""

    # -- writing ------------------------------------------------------------------------------------------------------

    def apply(self, entry: LogEntry) -> Reply:
        reply, rows, before = self.store.apply(entry)
        self._changed(rows, before)
        return reply

    def replace(self, store: StoreCopy) -> None:
        """Hold this copy instead."""
        old = self.store
        self.store = store
        self._changed(SnapshotDifference(old, store) if self.durable else [], old)

    def _changed(self, rows: Iterable[Row], back: StoreCopy | list[Row]) -> None:
        self.error = ""
        if not self.durable:
            self.kept = self.store.position
            self._leave(back)
            return
        self._dirty.append(rows)
        self._back.append(back)

    def write(self) -> list[Persist]:
        """The rows to write to disk now. There may be none in the list where one copy replaced an equal one."""
        del self._left[-FREED_BLOCKS:]
        if self._writing or not self._back:
            return []
        self._ticket += 1
        rows, self._dirty = self._dirty, []
        self._writing = len(self._back)
        self._target = self.store.position
        return [Persist(self._ticket, chain.from_iterable(rows))]

    def written(self, ticket: int, error: str) -> bool:
        """The disk has answered the commit. Returns False if it refused: then everything that it does not hold is
        undone."""
        if ticket != self._ticket or not self._writing:
            return True
        done, self._writing = self._writing, 0
        if not error:
            for back in self._back[:done]:
                self._leave(back)
            del self._back[:done]
            self.kept = self._target
            return True
        for back in reversed(self._back):
            if isinstance(back, StoreCopy):
                self.store = back
            else:
                self.store.undo(back)
        self._back, self._dirty = [], []
        self.error = error
        return False

    def _leave(self, back: StoreCopy | list[Row]) -> None:
        """Free the blocks of this earlier state: nothing returns to it."""
        if isinstance(back, StoreCopy):
            self._left += back.items.blocks
        else:
            self._left += [block for row in back if isinstance(row, Dropped) for block in row.items.blocks]

    @property
    def is_kept(self) -> bool:
        """Whether the disk holds everything."""
        return not self._back or not self.durable

    # -- following ----------------------------------------------------------------------------------------------------

    def follow(self, word: Append | Image) -> None:
        """Obey the leader's command as far as possible. `state` then tells it how far this copy is."""
        if isinstance(word, Append):
            self._append(word.before, word.entries)
        else:
            whole = self.assemble(word)
            if whole is not None:
                self.replace(whole)

    def _append(self, before: Position, entries: Sequence[LogEntry]) -> None:
        if before == self.store.position:
            for entry in entries:
                self.apply(entry)
            return
        # A repeat overlaps with what is there.
        for place, entry in enumerate(entries):
            if entry.position == self.store.position:
                for later in entries[place + 1 :]:
                    self.apply(later)
                return

    def assemble(self, image: Image) -> StoreCopy | None:
        """Take the next piece of a whole copy. Returns the copy with the last piece."""
        if image.number == 0:
            self._leave(self._coming)
            self._coming, self._expected = StoreCopy(), 0
        if image.number != self._expected:
            return None
        self._expected += 1
        self._coming.load(image.rows)
        if not image.last:
            return None
        whole, self._coming, self._expected = self._coming, StoreCopy(), -1
        whole.complete()
        return whole

    def piece(self, term: int, number: int) -> Image:
        """This piece of the copy. All pieces are of the moment when the first one was asked for."""
        if number == 0 or self._image is None:
            self._image = Snapshot(self.store)
        rows, last = self._image.piece(number)
        if last:
            self._image = None  # asked for again it is made again: nobody writes here meanwhile
        return Image(term, number, last, rows)

    def state(self, term: int) -> State:
        return State(term, self.name, self.durable, self.kept, self.store.epoch, self.error)


def batch_of(entries: Iterable[LogEntry]) -> tuple[LogEntry, ...]:
    """As many of the entries as travel together; at least one."""
    batch: list[LogEntry] = []
    size = 0
    for entry in entries:
        size += len(entry.request.value)
        if batch and size > IMAGE_BYTES:
            break
        batch.append(entry)
        if len(batch) >= IMAGE_ROWS:
            break
    return tuple(batch)

"""A server's key-value store as a pure state machine: values, versions, sessions, and answers to writes.

The state is a set of *rows*. Applying an entry of the log computes the rows that change, and puts them. The same rows
make a copy on disk and on another instance, and undo an entry when a disk refuses it. Answers to writes are part of the
state (RIFL; Lee et al., 2015), so a write that is sent twice is applied once, whichever instance leads.
"""

from __future__ import annotations

from itertools import islice
from typing import Iterable, Iterator, Literal

from palm.core.message import JobId
from palm.core.store.change_log import ChangeLog
from palm.core.store_data.append_buffer import append, grown_bytes
from palm.core.store_data.items import StoreItem, StoreItems
from palm.core.store_data.protocol import MAX_VALUE_BYTES, Code, Op, Reply, Request, WriteResult
from palm.core.store_data.rows import Caller, Dropped, Held, LogEntry, Mark, Position, Row, Said

MAX_STORE_BYTES = 1 << 30
"""The most bytes of keys and values. Every copy holds them in memory."""

PAGE_KEYS = 1_000

CALLERS = 16_384
"""For how many jobs answers to writes are kept. Beyond it, the job that wrote longest ago is forgotten."""


class StoreCopy:
    """One copy of one server's store."""

    def __init__(self) -> None:
        self.epoch = 0
        """Grows when the store begins anew."""
        self.position = Position()
        """The position of the last applied entry."""
        self.items = StoreItems()
        """The keys and their values. Only this class changes them."""
        self._said: dict[JobId, dict[int, Reply]] = {}
        """Answers to writes that their clients may ask for again."""
        self._callers: dict[JobId, Caller] = {}
        """The jobs that have written, the latest last."""
        self._history = ChangeLog()
        """The latest changes, up to `position`."""

    @classmethod
    def of(cls, rows: Iterable[Row]) -> StoreCopy:
        """A copy with these rows, from a disk or another copy."""
        store = cls()
        store.load(rows)
        store.complete()
        return store

    def load(self, rows: Iterable[Row]) -> None:
        """Add rows to a copy. Call `complete` after the last."""
        keys: list[str] = []
        items: list[StoreItem] = []
        for row in rows:
            if isinstance(row, Held) and row.item is not None:
                keys.append(row.key)
                items.append(row.item)
            else:
                self.put(row)
        self.items.add(keys, items)

    def complete(self) -> None:
        """All rows are loaded. Puts the callers in the order of their last writes."""
        self._callers = {caller.job: caller for caller in sorted(self._callers.values(), key=_version_of)}
        self._history.begin(self.position)

    @classmethod
    def anew(cls, epoch: int) -> StoreCopy:
        return cls.of([Mark(epoch, Position(epoch, 0))])

    @property
    def version(self) -> int:
        return self.position.version

    @property
    def bytes(self) -> int:
        """The bytes of all keys and values."""
        return self.items.bytes

    def __len__(self) -> int:
        return len(self.items)

    # -- rows ---------------------------------------------------------------------------------------------------------

    def rows(self) -> Iterator[Row]:
        """All rows. Later writes do not change the list."""
        yield Mark(self.epoch, self.position)
        yield from (Held(key, item) for key, item in self.items)
        yield from self._callers.values()
        for job, replies in self._said.items():
            yield from (Said(job, sequence, reply) for sequence, reply in replies.items())

    def snapshot(self) -> tuple[StoreItems, list[Row]]:
        """The keys, and all other rows with the mark last. Later writes do not change them."""
        rest: list[Row] = list(self._callers.values())
        rest += [Said(job, sequence, reply) for job, said in self._said.items() for sequence, reply in said.items()]
        rest.append(Mark(self.epoch, self.position))
        return self.items.copy(), rest

    def put(self, row: Row) -> Row:
        """Put the row, and return the row that was there."""
        match row:
            case Held(key, item):
                return Held(key, self.items.put(key, item))
            case Dropped(items, back):
                if back:
                    self.items.insert(items)
                else:
                    self.items.remove(items)
                return Dropped(items, not back)
            case Said(job, sequence, reply):
                return self._say(job, sequence, reply)
            case Caller():
                return self._note(row)
            case Mark(epoch, position):
                before = Mark(self.epoch, self.position)
                self.epoch, self.position = epoch, position
                return before

    def _say(self, job: JobId, sequence: int, reply: Reply | None) -> Said:
        replies = self._said.setdefault(job, {})
        before = replies.pop(sequence, None)
        if reply is not None:
            replies[sequence] = reply
        elif not replies:
            del self._said[job]
        return Said(job, sequence, before)

    def _note(self, caller: Caller) -> Caller:
        before = self._callers.pop(caller.job, Caller(caller.job, None))
        if caller.floor is not None:
            self._callers[caller.job] = caller
        return before

    # -- reading ------------------------------------------------------------------------------------------------------

    def get(self, key: str) -> StoreItem | None:
        return self.items.get(key)

    def page(self, prefix: str, start: str) -> tuple[list[str], bool]:
        """The keys with that prefix after `start`, in order, and whether there are more."""
        first = max(prefix, start + "\0") if start else prefix
        keys = list(islice(self.items.keys(first), PAGE_KEYS + 1))
        found = [key for key in keys[:PAGE_KEYS] if key.startswith(prefix)]
        return found, len(keys) > PAGE_KEYS and keys[-1].startswith(prefix)

    def read(self, request: Request) -> Reply:
        """The answer to a request that changes nothing."""
        if request.op == Op.GET:
            item = self.items.get(request.key)
            if item is None:
                return Reply(Code.MISSING, key=request.key, epoch=self.epoch)
            return Reply(key=request.key, value=bytes(item.value), version=item.version, epoch=self.epoch)
        if request.op == Op.LIST:
            keys, more = self.page(request.key, request.start)
            return Reply(keys=tuple(keys), more=more, version=self.version, epoch=self.epoch)
        return self._watched(request)

    def _watched(self, request: Request) -> Reply:
        """The changes of keys with that prefix. `epoch` 0 asks for the present version."""
        if not request.epoch:
            return Reply(version=self.version, epoch=self.epoch)
        if request.epoch != self.epoch:
            return Reply(Code.GAP, "the store began anew: every copy of it was lost", epoch=self.epoch)
        oldest = self._history.before.version + 1
        if request.after < oldest - 1:
            return Reply(Code.GAP, f"changes before version {oldest} are not kept any more", epoch=self.epoch)
        changes, version = self._history.page(request.key, request.after)
        more = version is not None
        return Reply(changes=changes, version=self.version if version is None else version, epoch=self.epoch, more=more)

    def concerned(self, prefix: str, after: int) -> bool:
        """Whether a key with that prefix changed after that version."""
        return self._history.concerns(prefix, after)

    def answered(self, job: JobId, sequence: int) -> Reply | Literal["through"] | None:
        """The answer to a write that was applied before; "through" if its client needs none any more; None for a new
        write."""
        caller = self._callers.get(job)
        if caller is not None and caller.floor is not None and sequence < caller.floor:
            return "through"
        return self._said.get(job, {}).get(sequence)

    def refusal(self, request: Request) -> str:
        """Why the write cannot be applied now; "" if it can."""
        if request.op == Op.APPEND:
            item = self.items.get(request.key)
            size = len(request.value) + (0 if item is None else len(item.value))
            if size > MAX_VALUE_BYTES:
                return (
                    f"{request.key!r:.200} would be {size} bytes long with what is appended, over {MAX_VALUE_BYTES} "
                    "(append to another key)"
                )
        if request.op in (Op.SET, Op.APPEND) and self.bytes + self._growth(request) > MAX_STORE_BYTES:
            return (
                f"the store holds {self.bytes} bytes, and {len(request.value)} more for {request.key!r:.200} exceed "
                f"{MAX_STORE_BYTES} (delete keys, drop sessions, or use several servers)"
            )
        return ""

    def _growth(self, request: Request) -> int:
        """How many bytes the write would add."""
        before = None if request.made else self.items.get(request.key)
        if before is None:
            return len(request.key) + len(request.value)
        return len(request.value) - (len(before.value) if request.op == Op.SET else 0)

    # -- writing ------------------------------------------------------------------------------------------------------

    def apply(self, entry: LogEntry) -> tuple[Reply, list[Row], list[Row]]:
        """Apply the next entry. Returns the answer, the changed rows, and the rows that were there before (to be put
        back in reverse order)."""
        assert entry.position.version == self.version + 1, f"{entry.position} does not follow {self.position}"
        reply, rows, changes = self._outcome(entry)
        rows += self._remember(entry, reply)
        rows.append(Mark(self.epoch, entry.position))
        before = [self.put(row) for row in rows]
        self._history.add(entry, changes, rows)
        return reply, rows, before

    def undo(self, before: list[Row]) -> None:
        """Undo the last entry, with the rows that were there before."""
        for row in reversed(before):
            self.put(row)
        self._history.take_back()

    def holds(self, position: Position) -> bool:
        """Whether a copy at that position only lacks the latest entries of this one."""
        return position == self.position or self._history.holds(position)

    def since(self, position: Position) -> Iterator[LogEntry] | None:
        """The entries after that position. None if it is not one of this copy, or the entries are not kept any more."""
        return self._history.since(position) if self.holds(position) else None

    def _outcome(self, entry: LogEntry) -> tuple[Reply, list[Row], tuple[WriteResult, ...]]:
        request, version = entry.request, entry.position.version
        key = request.key
        match request.op:
            case Op.SET:
                if request.made:
                    key = self._new_key(key, version)
                change = WriteResult(version, "set", key, request.value)
                return self._done(key, version), [self._row(key, StoreItem(request.value, version))], (change,)
            case Op.APPEND:
                item = self.items.get(key)
                value = request.value if item is None else append(item.value, request.value)
                change = WriteResult(version, "set", key, value)
                reply = self._done(key, version)._replace(size=len(value))
                return reply, [self._row(key, StoreItem(value, version))], (change,)
            case Op.DELETE:
                if self.items.get(key) is None:
                    return Reply(Code.MISSING, key=key, version=version, epoch=self.epoch), [], ()
                return self._done(key, version), [self._row(key, None)], (WriteResult(version, "delete", key),)
            case Op.DROP:
                items = self.items.under(key)
                reply = self._done(key, version)._replace(size=len(items))
                return (reply, [Dropped(items)], (WriteResult(version, "drop", key),)) if items else (reply, [], ())
        raise AssertionError(f"{request.op!r} is no write")

    def _row(self, key: str, item: StoreItem | None) -> Held:
        before = self.items.get(key)
        return Held(key, item, 0 if before is None else grown_bytes(before.value))

    def _done(self, key: str, version: int) -> Reply:
        return Reply(key=key, version=version, epoch=self.epoch)

    def _new_key(self, prefix: str, version: int) -> str:
        """A key that is free. All copies choose the same one."""
        key, number = f"{prefix}{version:08x}", 0
        while self.items.get(key) is not None:
            number += 1
            key = f"{prefix}{version:08x}-{number}"
        return key

    def _remember(self, entry: LogEntry, reply: Reply) -> list[Row]:
        """Keep the answer as long as its client may ask for it again."""
        job, floor = entry.job, entry.floor
        rows: list[Row] = [Caller(job, floor, entry.position.version), Said(job, entry.sequence, reply)]
        rows += [Said(job, sequence, None) for sequence in self._said.get(job, {}) if sequence < floor]
        if job not in self._callers and len(self._callers) >= CALLERS:
            oldest = next(iter(self._callers))
            rows.append(Caller(oldest, None))
            rows += [Said(oldest, sequence, None) for sequence in self._said.get(oldest, {})]
        return rows


def _version_of(caller: Caller) -> int:
    return caller.version

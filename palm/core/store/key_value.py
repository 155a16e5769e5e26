"""A server's key-value store as a pure state machine.

The store's state is a set of records called *rows*, each holding a key's value or an item of metadata. Applying a log
entry computes the changed rows and stores them. Rows are also the unit that is written to disk, sent to other replicas
in snapshots, and restored when a failed disk write is rolled back. The store saves its reply to each write as part of
the replicated state, so a write that a client sends twice is applied only once, even across a failover. This way of
deduplicating writes is known as RIFL (Lee et al., 2015).
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from typing import Iterable, Iterator, Literal

from palm.core.message import JobId, Peer
from palm.core.store import fencing
from palm.core.store.change_log import ChangeLog
from palm.core.store_data.append_buffer import Value, append, append_buffer_bytes
from palm.core.store_data.expiries import Expiries
from palm.core.store_data.items import StoreItem, StoreItems
from palm.core.store_data.protocol import (
    COUNTER_RANGE,
    MAX_VALUE_BYTES,
    Code,
    Op,
    Origin,
    Reply,
    StoreRequest,
    WriteResult,
    parse_counter,
)
from palm.core.store_data.rows import (
    Branch,
    CallerRow,
    DroppedRange,
    ExpiryRow,
    HistoryRow,
    KeyRow,
    LogEntry,
    Position,
    PositionRow,
    ReplyRow,
    Row,
)

MAX_STORE_BYTES = 1 << 30
"""Maximum total size of keys and values. Every replica keeps the whole store in memory."""

PAGE_KEYS = 1_000

MAX_CALLERS = 16_384
"""Maximum number of client jobs for which the store saves replies in order to detect duplicate writes. Beyond this
limit, the store forgets the job that wrote least recently.
"""

MAX_INCREMENTS = 100_000
"""Maximum number of counter increments that the store remembers. The store remembers increments so that a counter is
not incremented twice when a server function runs again for the same message.

Each remembered increment takes about 500 bytes, and the oldest is forgotten first.
"""

MAX_BRANCHES = 256
"""How many branches of its history a store remembers. A replica from an earlier one counts as diverged."""

_BRANCH_PREFIX = "\0"
"""Deleting this prefix and a name starts a branch, or adds the follower that the request's value names. No client can
send such a key, and for replicas of the previous release, the entry deletes a key that does not exist.
"""

_BRANCH_JOB = JobId(Peer("branches-of-the-history"), 0, 0)

_REPLACING = (Op.SET, Op.COMPARE_AND_SET)

_ORIGIN = 1 << 62
"""A reserved job number. A metadata row with this number tracks the writes of a server function, whereas a row with a
real job number tracks the writes of a client. Real job numbers never get this high.
"""


class StoreContent:
    """The content of one replica: keys and values, saved replies for detecting duplicate writes, and a log of recent
    changes.

    This class is deterministic, so replicas that apply the same log entries end up with the same content. The class
    does no I/O.
    """

    def __init__(self) -> None:
        self.epoch = 0
        """A counter that increases each time the store loses its data and starts again empty."""
        self.position = Position()
        """The log position of the last entry that was applied."""
        self.branches: tuple[Branch, ...] = ()
        self.items = StoreItems()
        """The keys and their values. Code outside this class must treat this attribute as read-only."""
        self._expiries = Expiries()
        self._replies: dict[JobId, dict[int, Reply]] = {}
        """The store's saved replies to write requests. A reply is kept while the client may still retry the request."""
        self._callers: dict[JobId, CallerRow] = {}
        """One row for each job that has written to the store. The rows are ordered by each job's latest write, oldest
        first.
        """
        self._increments: OrderedDict[tuple[JobId, int], int] = OrderedDict()
        """An index of the saved replies to counter increments by server functions, oldest first. The index maps each
        increment to the store version that the increment created.
        """
        self.change_log = ChangeLog()
        """The log of recent changes, ending with the last entry that was applied."""

    @classmethod
    def from_rows(cls, rows: Iterable[Row]) -> StoreContent:
        """Build a store from rows that were read from disk or received from another replica."""
        store = cls()
        store.load(rows)
        store.finish_loading()
        return store

    def load(self, rows: Iterable[Row]) -> None:
        """Add a batch of rows to a store that is being loaded. Call `finish_loading()` after the last batch."""
        keys: list[str] = []
        items: list[StoreItem] = []
        for row in rows:
            if isinstance(row, KeyRow) and row.item is not None:
                keys.append(row.key)
                items.append(row.item)
            else:
                self.put(row)
        self.items.add(keys, items)

    def finish_loading(self) -> None:
        """Finish loading the store: sort the per-job records by the version of each job's last write, and start the log
        of recent changes.
        """
        self._callers = {caller.job: caller for caller in sorted(self._callers.values(), key=_write_order)}
        self._increments = OrderedDict(sorted(self._increments.items(), key=lambda pair: pair[1]))
        self.change_log.start = self.position

    @classmethod
    def empty(cls, epoch: int) -> StoreContent:
        return cls.from_rows([PositionRow(epoch, Position(epoch, 0))])

    def continued(self, epoch: int, term: int, branch: str) -> StoreContent:
        """Return a copy of this content that begins a new branch in the given epoch and term."""
        items, rest = self.snapshot()
        position = PositionRow(epoch, Position(term, self.version))
        store = self.from_rows([*rest, self._with_branch(self.version, branch), position])
        store.items = items
        return store

    def branch_entry(self, term: int, name: str, follower: str = "") -> LogEntry:
        """Return the log entry that begins a new branch, which other replicas can follow without a snapshot. With
        `follower`, the entry instead adds that replica to the `Branch.followers` of the latest branch.
        """
        version = self.version + 1
        request = StoreRequest(Op.DELETE, _BRANCH_PREFIX + name, follower.encode())
        return LogEntry(Position(term, version), request, _BRANCH_JOB, version, floor=version)

    def _with_branch(self, start: int, name: str) -> HistoryRow:
        return HistoryRow((*self.branches, Branch(start, name))[-MAX_BRANCHES:])

    def _history_rows(self, request: StoreRequest, version: int) -> list[Row]:
        """Return the rows that a deletion changes if `branch_entry` has made it."""
        if not request.key.startswith(_BRANCH_PREFIX):
            return []
        name, follower = request.key[1:], request.value.decode(errors="replace")
        if not follower:
            return [self._with_branch(version, name)]
        branches = (
            one._replace(followers=(*one.followers, follower)) if one.name == name else one for one in self.branches
        )
        return [HistoryRow(tuple(branches))]

    def was_followed_by(self, replica_name: str, version: int) -> bool:
        """Whether the replica is among the `Branch.followers` of the branch that `version` is on."""
        name = self.branch_at(version)
        return any(one.name == name and replica_name in one.followers for one in self.branches)

    def branch_at(self, version: int) -> str:
        """Return the name of the branch that a version is on, or "" if it is before the first one."""
        for branch in reversed(self.branches):
            if branch.start <= version:
                return branch.name
        return ""

    def shares_history(self, epoch: int, version: int, branch: str | None) -> bool:
        """Whether this history includes every acknowledged write of a replica that is at `version` on `branch`.

        The previous release knows no branches, so only the epoch counts if the replica or this content is from there.
        """
        return epoch == self.epoch and (branch is None or not self.branches or branch == self.branch_at(version))

    @property
    def version(self) -> int:
        return self.position.version

    @property
    def bytes(self) -> int:
        """The total size of all keys and values."""
        return self.items.bytes

    def __len__(self) -> int:
        return len(self.items)

    def snapshot(self) -> tuple[StoreItems, list[Row]]:
        """Return an immutable copy of the keys and values, and a list of the store's metadata rows.

        The last metadata row holds the log position.
        """
        rest: list[Row] = [*self._expiries.rows(), *self._callers.values()]
        rest += [
            ReplyRow(job, sequence, reply)
            for job, replies in self._replies.items()
            for sequence, reply in replies.items()
        ]
        if self.branches:
            rest.append(HistoryRow(self.branches))
        rest.append(PositionRow(self.epoch, self.position))
        return self.items.copy(), rest

    def put(self, row: Row) -> Row:
        """Store the given row, and return the previous row that was overwritten."""
        match row:
            case KeyRow(key, item):
                return KeyRow(key, self.items.put(key, item))
            case DroppedRange(items, back):
                if back:
                    self.items.insert(items)
                else:
                    self.items.remove(items)
                return DroppedRange(items, not back)
            case ReplyRow(job, sequence, reply):
                return self._put_reply(job, sequence, reply)
            case CallerRow():
                return self._put_caller(row)
            case ExpiryRow():
                return self._expiries.put(row)
            case PositionRow(epoch, position):
                before = PositionRow(self.epoch, self.position)
                self.epoch, self.position = epoch, position
                return before
            case HistoryRow(branches):
                self.branches, previous = branches, self.branches
                return HistoryRow(previous)

    def _put_reply(self, job: JobId, sequence: int, reply: Reply | None) -> ReplyRow:
        replies = self._replies.setdefault(job, {})
        before = replies.pop(sequence, None)
        if reply is not None:
            replies[sequence] = reply
        elif not replies:
            del self._replies[job]
        if reply is not None and job.number == _ORIGIN:
            self._increments[job, sequence] = reply.version
        else:
            self._increments.pop((job, sequence), None)
        return ReplyRow(job, sequence, before)

    def _put_caller(self, caller: CallerRow) -> CallerRow:
        before = self._callers.pop(caller.job, CallerRow(caller.job, None))
        if caller.floor is not None:
            self._callers[caller.job] = caller
        return before

    def page(self, prefix: str, start: str) -> tuple[list[str], bool]:
        """Return one page of the keys that begin with `prefix` and sort after `start`, and whether more pages
        follow.
        """
        first = max(prefix, start + "\0") if start else prefix
        keys = list(islice(self.items.keys(first), PAGE_KEYS + 1))
        matching = [key for key in keys[:PAGE_KEYS] if key.startswith(prefix)]
        return matching, len(keys) > PAGE_KEYS and keys[-1].startswith(prefix)

    def read(self, request: StoreRequest) -> Reply:
        """Return the reply to a read-only request."""
        if request.op == Op.GET:
            item = self.items.get(request.key)
            if item is None:
                return Reply(Code.MISSING, key=request.key, epoch=self.epoch)
            return Reply(key=request.key, value=bytes(item.value), version=item.version, epoch=self.epoch)
        if request.op == Op.LIST:
            keys, more = self.page(request.key, request.start)
            return Reply(keys=tuple(keys), more=more, version=self.version, epoch=self.epoch)
        return self._watch_reply(request)

    def _watch_reply(self, request: StoreRequest) -> Reply:
        """Return the reply to a request that watches for changes. If the request's `epoch` is 0, the watch is just
        starting, and the reply contains only the store's current version.
        """
        if not request.epoch:
            return Reply(version=self.version, epoch=self.epoch)
        if request.epoch != self.epoch:
            return Reply(Code.GAP, "the store restarted empty because all of its replicas were lost", epoch=self.epoch)
        oldest = self.change_log.start.version + 1
        if request.after < oldest - 1:
            return Reply(Code.GAP, f"changes before version {oldest} are no longer retained", epoch=self.epoch)
        changes, version = self.change_log.page(request.key, request.after)
        more = version is not None
        return Reply(changes=changes, version=self.version if version is None else version, epoch=self.epoch, more=more)

    def next_removal(self, now_ms: int) -> StoreRequest | None:
        """Return a request that deletes the next expired key or group of keys, or None if nothing has expired by the
        Unix time `now_ms`.
        """
        row = self._expiries.next_expired(now_ms)
        return None if row is None else StoreRequest(Op.DROP if row.is_prefix else Op.DELETE, row.key)

    def saved_reply(self, job: JobId, sequence: int) -> Reply | Literal["obsolete"] | None:
        """Check whether a write is a duplicate of one that the store has already applied.

        Returns the saved reply for a duplicate, None for a new write, or the string "obsolete" for a write so old that
        the client no longer needs a reply.
        """
        caller = self._callers.get(job)
        if caller is not None and caller.floor is not None and sequence < caller.floor:
            return "obsolete"
        return self._replies.get(job, {}).get(sequence)

    def saved_increment(self, origin: Origin | None) -> Reply | None:
        """Return the store's saved reply to this counter increment, if the increment is a duplicate. It is a duplicate
        if a server function already requested it during an earlier attempt to process the same message.
        """
        if origin is None or origin.increment is None:
            return None
        return self._replies.get(_job_of(origin), {}).get(origin.increment)

    def stale_reason(self, request: StoreRequest, writer: str) -> str:
        """Return the reason why a write by a server function is too late to be accepted, or "" if the write is
        acceptable.

        `writer` identifies the process that made the write.
        """
        origin = request.origin
        caller = None if origin is None else self._callers.get(_job_of(origin))
        if origin is None or caller is None:
            return ""
        refused = f"the write to {request.key!r:.200} for message {origin.sequence} was refused"
        if origin.sequence < (caller.floor or 0):
            return f"{refused}, because that message has already ended"
        if caller.fence and fencing.is_stale(
            caller.fence, writer, origin, has_later_writes=self.version > caller.version
        ):
            return f"{refused}, because another instance of this ordered sink has taken over the job"
        return ""

    def rejection_reason(self, request: StoreRequest) -> str:
        """Return the reason why the write cannot be applied to the current content, or "" if it can."""
        if request.op == Op.INCREMENT:
            total = self._incremented_value(request)
            if total is None:
                return f"{request.key!r:.200} cannot be incremented: its value is not a decimal integer such as b'42'"
            if total not in COUNTER_RANGE:
                return f"{request.key!r:.200} would become {total}, which is not a signed 64-bit integer"
        if request.op == Op.APPEND:
            item = self.items.get(request.key)
            size = len(request.value) + (0 if item is None else len(item.value))
            if size > MAX_VALUE_BYTES:
                return (
                    f"{request.key!r:.200} would grow to {size} bytes, over the limit of {MAX_VALUE_BYTES} "
                    "(append to another key)"
                )
        if request.op not in (Op.DELETE, Op.DROP) and self.bytes + self._growth(request) > MAX_STORE_BYTES:
            return (
                f"the store holds {self.bytes} bytes, and {len(request.value)} more for {request.key!r:.200} exceed "
                f"{MAX_STORE_BYTES} (delete keys, drop sessions, or use several servers)"
            )
        return ""

    def _growth(self, request: StoreRequest) -> int:
        """Return the number of bytes that the write would add."""
        before = None if request.generate_key else self.items.get(request.key)
        if before is None:
            return len(request.key) + len(request.value)
        return len(request.value) - (0 if request.op == Op.APPEND else len(before.value))

    def _incremented_value(self, request: StoreRequest) -> int | None:
        """Return the result of an increment, or None if the key's value is not a counter."""
        item = self.items.get(request.key)
        before = 0 if item is None else parse_counter(item.value)
        return None if before is None else before + int(request.value)

    def apply(self, entry: LogEntry) -> tuple[Reply, list[Row], list[Row]]:
        """Apply the next log entry to the store. Return three things: the reply for the client, the new rows, and the
        rows that were replaced. `undo()` needs the replaced rows to roll the entry back.
        """
        assert entry.position.version == self.version + 1, f"{entry.position} does not follow {self.position}"
        reply, rows, changes = self._outcome(entry)
        is_new_value = bool(changes) and (entry.request.op in _REPLACING or self.items.get(reply.key) is None)
        rows += self._expiries.changes(entry.request, reply.key, is_new_value=is_new_value)
        rows += self._reply_rows(entry, reply)
        if entry.request.origin is not None:
            rows += self._origin_rows(entry, entry.request.origin, reply)
        rows += self._evict([row.job for row in rows if isinstance(row, CallerRow)])
        rows.append(PositionRow(self.epoch, entry.position))
        before = [self.put(row) for row in rows]
        self.change_log.add(entry, changes, rows)
        return reply, rows, before

    def undo(self, before: list[Row]) -> None:
        """Roll back the last entry, given the replaced rows that `apply` returned."""
        for row in reversed(before):
            self.put(row)
        self.change_log.remove_last()

    def can_catch_up(self, position: Position) -> bool:
        """Whether the log of recent changes has all the entries that a replica at `position` needs to catch up."""
        return position == self.position or self.change_log.has_position(position)

    def entries_since(self, position: Position) -> Iterator[LogEntry] | None:
        """Return the log entries after `position`, or None if that position is too old or belongs to a history that has
        diverged from this replica's.
        """
        return self.change_log.entries_since(position) if self.can_catch_up(position) else None

    def _outcome(self, entry: LogEntry) -> tuple[Reply, list[Row], tuple[WriteResult, ...]]:
        request, version = entry.request, entry.position.version
        key = request.key
        match request.op:
            case Op.SET:
                if request.generate_key:
                    key = self._new_key(key, version)
                return self._set(request.value, self._ok_reply(key, version))
            case Op.COMPARE_AND_SET:
                item = self.items.get(key)
                if request.expected != (None if item is None else bytes(item.value)):
                    return self._ok_reply(key, version), [], ()
                return self._set(request.value, self._ok_reply(key, version)._replace(size=1))
            case Op.INCREMENT:
                total = str(self._incremented_value(request)).encode()
                return self._set(total, self._ok_reply(key, version)._replace(value=total))
            case Op.APPEND:
                item = self.items.get(key)
                value = request.value if item is None else append(item.value, request.value)
                return self._set(value, self._ok_reply(key, version)._replace(size=len(value)))
            case Op.DELETE:
                if self.items.get(key) is None:
                    rows = self._history_rows(request, version)
                    return Reply(Code.MISSING, key=key, version=version, epoch=self.epoch), rows, ()
                return self._ok_reply(key, version), [self._row(key, None)], (WriteResult(version, "delete", key),)
            case Op.DROP:
                items = self.items.with_prefix(key)
                reply = self._ok_reply(key, version)._replace(size=len(items))
                return (
                    (reply, [DroppedRange(items)], (WriteResult(version, "drop", key),)) if items else (reply, [], ())
                )
        raise AssertionError(f"{request.op!r} is not a write")

    def _set(self, value: Value, reply: Reply) -> tuple[Reply, list[Row], tuple[WriteResult, ...]]:
        """Return the reply, the changed rows and the change notification that result from setting `reply.key` to
        `value`.
        """
        key, version = reply.key, reply.version
        return reply, [self._row(key, StoreItem(value, version))], (WriteResult(version, "set", key, value),)

    def _row(self, key: str, item: StoreItem | None) -> KeyRow:
        before = self.items.get(key)
        return KeyRow(key, item, 0 if before is None else append_buffer_bytes(before.value))

    def _ok_reply(self, key: str, version: int) -> Reply:
        return Reply(key=key, version=version, epoch=self.epoch)

    def _new_key(self, prefix: str, version: int) -> str:
        """Generate an unused key that starts with `prefix`. The choice is deterministic, so that all replicas generate
        the same key.
        """
        key, number = f"{prefix}{version:08x}", 0
        while self.items.get(key) is not None:
            number += 1
            key = f"{prefix}{version:08x}-{number}"
        return key

    def _reply_rows(self, entry: LogEntry, reply: Reply) -> list[Row]:
        """Return the row updates that save the store's reply to a write request. The updates also delete any older
        saved replies that the client no longer needs.
        """
        job, floor = entry.job, entry.floor
        rows: list[Row] = [CallerRow(job, floor, entry.position.version), ReplyRow(job, entry.sequence, reply)]
        rows += [ReplyRow(job, sequence, None) for sequence in self._replies.get(job, {}) if sequence < floor]
        return rows

    def _origin_rows(self, entry: LogEntry, origin: Origin, reply: Reply) -> list[Row]:
        """For a write made by a server function, return the rows that record how far the function's job has progressed.

        If the write is a counter increment, its reply is saved too, keyed by `Origin.increment`. The `size` field of
        the saved reply is reused to hold the sequence number of the message that caused the increment.
        """
        job = _job_of(origin)
        before = self._callers.get(job, CallerRow(job, 0))
        floor = max(before.floor or 0, origin.watermark)
        fence = None if origin.token is None else fencing.advance(before.fence, entry.job.client, origin)
        rows: list[Row] = [CallerRow(job, floor, entry.position.version, fence)]
        if floor != before.floor:
            rows += [
                ReplyRow(job, increment, None)
                for increment, saved in self._replies.get(job, {}).items()
                if saved.size < floor
            ]
        if origin.increment is not None:
            if len(self._increments) >= MAX_INCREMENTS:
                rows.append(ReplyRow(*next(iter(self._increments)), None))
            rows.append(ReplyRow(job, origin.increment, reply._replace(size=origin.sequence)))
        return rows

    def _evict(self, writing: list[JobId]) -> list[Row]:
        """Make room for the deduplication records of the jobs in `writing`, by evicting the records of the jobs that
        wrote least recently. Return the row updates that delete the evicted records.
        """
        excess = len(self._callers) + sum(job not in self._callers for job in writing) - MAX_CALLERS
        rows: list[Row] = []
        for oldest in islice((job for job in self._callers if job not in writing), max(0, excess)):
            rows.append(CallerRow(oldest, None))
            rows += [ReplyRow(oldest, sequence, None) for sequence in self._replies.get(oldest, {})]
        return rows


def _job_of(origin: Origin) -> JobId:
    return JobId(Peer(origin.scope), 0, _ORIGIN)


def _write_order(caller: CallerRow) -> tuple[int, bool]:
    """Return a sort key that puts jobs in the same order in which `StoreContent.apply` stores them.

    Jobs are sorted by the store version of their last write. When a server function writes to the store, the write is
    recorded under two jobs: the job that delivered the write request, and the job whose message the function was
    processing. Both jobs then have the same version, and the job that delivered the write request sorts first.
    """
    return caller.version, caller.job.number == _ORIGIN

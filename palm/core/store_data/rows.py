"""The persistent state of a store: a replica's rows, its log entries, and the replica set recorded in the registry."""

from __future__ import annotations

from typing import NamedTuple

from palm.core.message import JobId
from palm.core.store_data.items import StoreItem, StoreItems
from palm.core.store_data.protocol import Reply, StoreRequest


class Position(NamedTuple):
    """A position in the replicated log: the election term and the store version of an entry. Replicas at the same
    position have the same content.
    """

    term: int = 0
    version: int = 0


class LogEntry(NamedTuple):
    """One write in the replicated log.

    `job` and `sequence` identify the client message that requested the write. All messages of that job with a sequence
    number below `floor` have completed, so their saved replies can be discarded.
    """

    position: Position
    request: StoreRequest
    job: JobId
    sequence: int
    floor: int = 0


class KeyRow(NamedTuple):
    """A row that holds one key with its value and version. If `item` is None, the row deletes the key.

    `appended_bytes` is the number of bytes at the start of an appended value that are already on disk and need not be
    written again.
    """

    key: str
    item: StoreItem | None
    appended_bytes: int = 0


class DroppedRange(NamedTuple):
    """A range of keys to delete. The whole range is deleted in one operation instead of key by key, because the range
    may contain millions of keys. If `is_restore` is true, the keys are restored instead, to roll back the deletion.
    """

    items: StoreItems
    is_restore: bool = False


class ReplyRow(NamedTuple):
    """A row that saves the reply to a write, so that a duplicate of the write is not applied again. If `reply` is None,
    the saved reply is deleted.
    """

    job: JobId
    sequence: int
    reply: Reply | None


class Fence(NamedTuple):
    """Records which process of an ordered sink server currently handles a job. The store uses this record to reject
    late writes from a process that handled the job earlier.

    Each process is identified by the peer ID that it uses as a client of the store.
    """

    owner: str
    """The process that last took over the job. `token` is that process's fencing token. `first` is the sequence number
    of the first message that caused that process to write to the store.
    """
    token: int
    first: int
    writer: str
    """The process that most recently wrote to the store for this job."""
    sequence: int
    """The highest sequence number among the messages that have caused a store write since the current owner took over
    the job.
    """


class CallerRow(NamedTuple):
    """A row that tracks a job that has written to the store, in order to detect duplicate and late writes.

    All of the job's messages with a sequence number below `floor` have completed. `version` is the store version that
    the job's last write created. If `floor` is None, the job's row is deleted. The same kind of row, keyed by
    `Origin.scope`, also tracks the writes that a server's functions make while they process a job.
    """

    job: JobId
    floor: int | None
    version: int = 0
    fence: Fence | None = None


class ExpiryRow(NamedTuple):
    """A row that holds the Unix time at which a key expires. If `is_prefix` is true, the key is treated as a prefix,
    and all keys that start with the prefix expire at that time. If `at_ms` is 0, the expiry time is removed.
    """

    at_ms: int
    key: str
    is_prefix: bool


class PositionRow(NamedTuple):
    """A row with the replica's log position. `epoch` is a counter that increases each time the store loses its data and
    starts again empty.
    """

    epoch: int
    position: Position


class Branch(NamedTuple):
    """A part of a store's history, from the version `start` until the next branch.

    A primary starts a branch if it cannot know that it has every acknowledged write. Positions alone cannot show which
    replicas have writes that it lacks, because terms and epochs repeat after the registry has lost its data.
    """

    start: int
    name: str
    followers: tuple[str, ...] = ()
    """The replicas that were in sync on this branch without knowing it, because they or the primary that filled them
    ran the previous release.
    """


class HistoryRow(NamedTuple):
    """A row with the branches of the store's history, oldest first. Without branches, the row is deleted."""

    branches: tuple[Branch, ...]


Row = KeyRow | DroppedRange | ReplyRow | CallerRow | ExpiryRow | PositionRow | HistoryRow


class StoreMember(NamedTuple):
    """An in-sync replica, meaning one that has every acknowledged write. `peer` and `host` identify the process and the
    machine where the replica was last seen.
    """

    copy: str
    durable: bool
    peer: str
    host: str


class StoreRecord(NamedTuple):
    """The set of in-sync replicas of a store, as recorded in the registry.

    This record corresponds to the replica group configuration in the PacificA protocol (Lin et al., 2008). `closed` is
    true if the store's last replica was in memory, and was shut down deliberately.
    """

    epoch: int
    members: tuple[StoreMember, ...]
    closed: bool = False
    saved: str = ""
    """The name of the saved copy with the last state if the store is closed, or else of the one that it used."""

    def names_as_last_state(self, name: str) -> bool:
        """Whether the copy that the replica `name` saved at its exit has every acknowledged write."""
        return name == self.saved if self.closed else any(member.copy == name for member in self.members)

"""The persistent state of a store: a replica's rows, its log entries, and the replica set recorded in the registry."""

from __future__ import annotations

from typing import NamedTuple

from palm.core.message import JobId
from palm.core.store_data.items import StoreItem, StoreItems
from palm.core.store_data.protocol import Reply, Request


class Position(NamedTuple):
    """The term and version of a replica's last log entry. Replicas at the same position have the same content."""

    term: int = 0
    version: int = 0


class LogEntry(NamedTuple):
    """One write in the log, made by message `sequence` of `job`. The job's messages below `floor` have all
    completed.
    """

    position: Position
    request: Request
    job: JobId
    sequence: int
    floor: int = 0


class KeyRow(NamedTuple):
    """A row with a key and its item, or None if the key is deleted.

    The first `grown` bytes of the value are already stored in blocks and are not written again.
    """

    key: str
    item: StoreItem | None
    grown: int = 0


class DroppedRange(NamedTuple):
    """A range of keys deleted in one step, since it may contain millions. With `back`, the range is restored
    instead.
    """

    items: StoreItems
    back: bool = False


class ReplyRow(NamedTuple):
    """A row with the saved reply to a write, for deduplication. A `reply` of None deletes the row."""

    job: JobId
    sequence: int
    reply: Reply | None


class Fence(NamedTuple):
    """Records which process of an ordered sink currently handles a job, so that late writes from an earlier process can
    be rejected. Processes are named by the peer ID of their store client.
    """

    owner: str
    """The process that last took over the job. `token` is its fencing token, and `first` its first message to write."""
    token: int
    first: int
    writer: str
    """The process that wrote last."""
    sequence: int
    """The highest sequence number of any message that has written to the store since the job was taken over."""


class CallerRow(NamedTuple):
    """A row for a job that has written to the store.

    The job's messages below `floor` have completed, and its last write created `version`. A `floor` of None deletes the
    row. A job whose server functions write to the store has such a row too, keyed by `Origin.scope`.
    """

    job: JobId
    floor: int | None
    version: int = 0
    fence: Fence | None = None


class ExpiryRow(NamedTuple):
    """A row with the Unix time at which a key expires, or all keys with a prefix. An `at_ms` of 0 deletes the row."""

    at_ms: int
    key: str
    is_prefix: bool


class PositionRow(NamedTuple):
    """A row with the replica's position. `epoch` increases each time the store restarts empty."""

    epoch: int
    position: Position


Row = KeyRow | DroppedRange | ReplyRow | CallerRow | ExpiryRow | PositionRow


class StoreMember(NamedTuple):
    """A replica that has every acknowledged write. `peer` and `host` are its last known location."""

    copy: str
    durable: bool
    peer: str
    host: str


class StoreRecord(NamedTuple):
    """The store's replica set, as recorded in the registry (PacificA; Lin et al., 2008).

    `closed` means that the last replica shut down deliberately and kept no data.
    """

    epoch: int
    members: tuple[StoreMember, ...]
    closed: bool = False

"""The rows that a copy of a store consists of, the entries of its log, and the registry's record of the copies."""

from __future__ import annotations

from typing import NamedTuple

from palm.core.message import JobId
from palm.core.store_data.items import StoreItem, StoreItems
from palm.core.store_data.protocol import Reply, Request


class Position(NamedTuple):
    """How far a copy is: the term and version of its last entry. Copies at the same position are equal."""

    term: int = 0
    version: int = 0


class LogEntry(NamedTuple):
    """One write in the log, by `sequence` of `job`. All messages of that job below `floor` have ended."""

    position: Position
    request: Request
    job: JobId
    sequence: int
    floor: int = 0


class Held(NamedTuple):
    """A key and its item; None: the key is deleted. `grown` bytes of the key's earlier value are in blocks already, and
    are not written again."""

    key: str
    item: StoreItem | None
    grown: int = 0


class Dropped(NamedTuple):
    """A range of keys was deleted at once, as there may be millions. `back`: they are restored."""

    items: StoreItems
    back: bool = False


class Said(NamedTuple):
    """The answer to a write; None: it is forgotten."""

    job: JobId
    sequence: int
    reply: Reply | None


class Caller(NamedTuple):
    """A job that has written: its messages below `floor` have ended, and its last write was `version`. None: it is
    forgotten."""

    job: JobId
    floor: int | None
    version: int = 0


class Mark(NamedTuple):
    """The position of this copy. `epoch` grows when the store begins anew."""

    epoch: int
    position: Position


Row = Held | Dropped | Said | Caller | Mark


class StoreMember(NamedTuple):
    """A copy that has every answered write. `peer` and `host` say where it was last."""

    copy: str
    durable: bool
    peer: str
    host: str


class StoreRecord(NamedTuple):
    """The registry's record of a store: which copies count (PacificA; Lin et al., 2008). `closed`: the last of them
    ended on purpose and kept no data."""

    epoch: int
    members: tuple[StoreMember, ...]
    closed: bool = False

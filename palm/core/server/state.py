"""The settings, role and counters that the components of a server's state machine share."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.joins import Join
from palm.core.effect import Effect, Send
from palm.core.message import (
    Batch,
    Header,
    Peer,
    Status,
)
from palm.core.reduction.folding import Pack


@dataclass(slots=True)
class Counters:
    """Message counts since the instance started, for status reports and metrics."""

    handled: int = 0
    failed: int = 0
    duplicates: int = 0
    stale: int = 0
    expired: int = 0
    rejected: int = 0
    bad_frames: int = 0


@dataclass(slots=True, kw_only=True)
class ServerState:
    """A server instance's fixed settings and current role. The settings are the arguments of the `ServerNode`
    constructor.
    """

    peer: Peer
    server: str
    functions: tuple[str, ...]
    """The functions that clients may call, not including the built-in ones."""
    live: frozenset[str] = frozenset()
    """Those of them that have `live=True`."""
    undecorated: Collection[int] = ()
    """See `Instance.undecorated`."""
    max_in_flight: int
    join: Join
    pack: Pack | None
    counters: Counters = field(default_factory=Counters)
    draining: bool = False
    """True once the instance has stopped accepting new messages."""
    accepts_from_clients: bool = True
    """Whether the instance accepts messages directly from clients and earlier stages. The flag is False for a worker,
    which accepts messages only from its leader.
    """
    leader: Peer | None = None
    """The peer id of this worker's leader, or None if there is none."""
    outgoing_leaders: dict[int, Peer] = field(default_factory=dict)
    """The leaders that have resigned in a drain and are finishing their messages, by term."""

    @property
    def rejection_status(self) -> Status:
        """The status with which this instance rejects messages: AWAY while it is draining, and BUSY otherwise. The
        status AWAY tells the sender not to try this instance again.
        """
        return Status.AWAY if self.draining else Status.BUSY

    @property
    def can_reject_later(self) -> bool:
        """Whether this instance may reject messages that it has already accepted.

        A worker may not reject accepted messages, because the worker's leader is responsible for those messages. A sink
        server that processes messages in order may not reject accepted messages either, because their position in the
        order is already fixed.
        """
        return self.accepts_from_clients and self.join != "order"

    def works_for(self, peer: Peer | None) -> bool:
        return peer == self.leader or peer in self.outgoing_leaders.values()

    def can_return_to_leader(self, header: Header) -> bool:
        """Whether there is still a leader to which messages with this header can be returned."""
        return self.leader is not None or header.term in self.outgoing_leaders

    def with_latest_sender(self, table: DedupTable, header: Header) -> Header:
        """Return a version of `header` that addresses results to the client or leader that most recently sent the job's
        messages to this stage. An outgoing leader still gets the results of its own messages.
        """
        latest = table.header
        if latest is header or (latest.direction, latest.term) == (header.direction, header.term):
            return header
        if header.term in self.outgoing_leaders:
            return header
        return table.readdress(header)

    def send_to_leader(self, batch: Batch) -> list[Effect]:
        """Send a batch to this worker's leader, or drop the batch if the worker has no leader."""
        leader = self.outgoing_leaders.get(batch.header.term, self.leader)
        return [] if leader is None else [Send(leader, batch)]

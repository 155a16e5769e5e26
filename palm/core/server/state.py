"""The settings, role and counters that the components of a `ServerNode` share."""

from __future__ import annotations

from dataclasses import dataclass, field

from palm.core.delivery.joins import Join
from palm.core.effect import Effect, Send
from palm.core.message import (
    Batch,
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
    turned_away: int = 0
    bad_frames: int = 0


@dataclass(slots=True, kw_only=True)
class ServerState:
    """An instance's fixed settings and current role. See `ServerNode` for the settings."""

    peer: Peer
    server: str
    functions: tuple[str, ...]
    max_in_flight: int
    join: Join
    pack: Pack | None
    counters: Counters = field(default_factory=Counters)
    draining: bool = False
    """True once the instance has stopped accepting new messages."""
    leads: bool = True
    """False for a worker of a parallel server, which accepts messages only from its leader."""
    leader: Peer | None = None
    """This worker's leader."""
    leader_takes_back: bool = False
    """Whether messages can be returned to `leader`. Leaders of releases up to 0.2.0 do not accept them."""

    @property
    def rejection_status(self) -> Status:
        """The status for rejected messages. AWAY tells the sender not to try this instance again."""
        return Status.AWAY if self.draining else Status.BUSY

    @property
    def can_reject_later(self) -> bool:
        """Whether accepted messages may still be rejected.

        A worker may not reject them, because its leader is responsible for them. An ordered sink may not either,
        because their position in the order is already fixed.
        """
        return self.leads and self.join != "order"

    def to_leader(self, batch: Batch) -> list[Effect]:
        """Send a batch to this worker's leader, or drop it if there is none."""
        return [] if self.leader is None else [Send(self.leader, batch)]

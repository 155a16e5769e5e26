"""Tells callers that an instance is draining (shutting down gracefully), and detects when the callers have received
everything that the instance sent.
"""

from __future__ import annotations

from palm.core.effect import Effect, SendControl
from palm.core.message import Peer, Pong
from palm.core.peers.callers import Callers
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS


class DrainNotices:
    """Sends numbered drain notices to an instance's callers, and collects their acknowledgements.

    Callers are notified directly, because the registry may tell them about the drain only after the instance has
    exited. Connections deliver data in order, so an acknowledgement proves two things: the caller has received all
    earlier results and rejections, and all messages that the caller sent earlier have arrived at this instance. Callers
    of release 0.2.0 and earlier get no notices.
    """

    def __init__(self, callers: Callers) -> None:
        self._callers = callers
        self._number = 0
        """The number of the latest notice, or 0 if the instance is not draining."""
        self._acknowledged_by: set[Peer] = set()
        self.deadline: int | None = None
        """The time at which the latest notice is repeated to the callers that have not acknowledged it."""

    @property
    def are_acknowledged(self) -> bool:
        """Whether every connected caller has acknowledged the latest notice."""
        return self._acknowledged_by.issuperset(self._callers.paced_callers())

    def send(self, now: int) -> list[Effect]:
        """Send a new notice to all connected callers."""
        self._number += 1
        self._acknowledged_by.clear()
        self.deadline = now
        return self.tick(now)

    def tick(self, now: int) -> list[Effect]:
        """Repeat the notice if it is due. A caller that hangs up loses the notice, and only the failure of the next
        send reveals that the caller has gone.
        """
        if self.deadline is None or now < self.deadline:
            return []
        awaited = [peer for peer in self._callers.paced_callers() if peer not in self._acknowledged_by]
        self.deadline = now + HEARTBEAT_INTERVAL_NS if awaited else None
        return [effect for peer in awaited for effect in self.send_to(peer)]

    def send_to(self, peer: Peer) -> list[Effect]:
        """Send the latest notice, if there is one, to a single caller."""
        if not self._number or not self._callers.is_paced(peer):
            return []
        return [SendControl(peer, Pong(0, draining=True, drain_notice=self._number))]

    def on_acknowledged(self, peer: Peer, number: int) -> None:
        if number == self._number:
            self._acknowledged_by.add(peer)

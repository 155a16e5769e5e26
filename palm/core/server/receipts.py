"""Tells senders when their messages have left this instance, so that they can send more.

A report is withheld while results are piling up in front of the next stage. That is how backpressure reaches earlier
stages. It cannot deadlock, even if the route visits a server twice, because a stage only ever waits for later stages.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Callable

from palm.core.effect import Effect, SendControl
from palm.core.message import Done, Header, Peer

REPORT_INTERVAL_NS = 20_000_000
"""The longest time for which `Done` reports are delayed in order to combine them. A report that is larger than all
earlier ones is not delayed, so that the sender's send window can grow quickly.
"""


@dataclass(slots=True, eq=False)
class Receipt:
    """Counts the messages from one sender that share a route, stage and priority."""

    sender: Peer
    header: Header
    unreported: int = 0
    """The number of messages that have arrived and have not been reported yet."""
    held: int = 0
    """How many of the unreported messages are still waiting or running here."""
    succeeded: int = 0
    failed: int = 0
    largest_report: int = 0
    """The largest message count in any report so far."""
    report_at: int = 0
    """The time at which the next `Done` report is sent, however few messages it covers."""


class Receipts:
    """Decides when to send `Done` reports. `is_backed_up` says whether results are piling up in front of the next
    stage.
    """

    def __init__(self, is_backed_up: Callable[[Header], bool]) -> None:
        self.deadline: int | None = None
        self._is_backed_up = is_backed_up
        self._of: dict[Peer, dict[int, Receipt]] = {}
        self.owed: dict[Receipt, None] = {}
        """The counters that include messages that have left this instance and have not been reported yet."""

    def arrived(self, sender: Peer, header: Header, count: int) -> Receipt:
        """Count new messages. Unless the caller adds them to `held`, the next report treats them as finished."""
        flows = self._of.setdefault(sender, {})
        receipt = flows.get(header.flow)
        if receipt is None:
            receipt = flows[header.flow] = Receipt(sender, header)
        receipt.unreported += count
        self.owed[receipt] = None
        return receipt

    def left(self, receipt: Receipt, count: int) -> None:
        receipt.held -= count
        self.owed[receipt] = None

    def held_for(self, sender: Peer) -> tuple[tuple[int, int], ...]:
        """Return the sender's unreported message counts for `Pong.held`, and drop its counters that have reached
        zero.
        """
        flows = {flow: receipt for flow, receipt in self._of.pop(sender, {}).items() if receipt.unreported}
        if flows:
            self._of[sender] = flows
        return tuple((flow, receipt.unreported) for flow, receipt in flows.items())

    def forget(self, sender: Peer) -> None:
        self._of.pop(sender, None)

    def report(self, now: int) -> list[Effect]:
        """Return the `Done` reports that are due, and set `deadline` to the time of the next one."""
        self.deadline = None
        effects: list[Effect] = []
        for receipt in list(self.owed):
            count = receipt.unreported - receipt.held
            if count and self._is_backed_up(receipt.header):
                continue
            if 0 < count <= receipt.largest_report and now < receipt.report_at:
                self.deadline = min(receipt.report_at, self.deadline or receipt.report_at)
                continue
            del self.owed[receipt]
            if count:
                done = Done(receipt.header.flow, count, receipt.succeeded, receipt.failed)
                effects.append(SendControl(receipt.sender, done))
                receipt.unreported, receipt.succeeded, receipt.failed = receipt.held, 0, 0
                receipt.largest_report = max(count, receipt.largest_report)
                receipt.report_at = now + REPORT_INTERVAL_NS
        return effects

"""Tells senders when this instance has finished with their messages, so that they can send more.

Reports of finished messages are withheld while the instance has a backlog of results for the next stage. Withholding
the reports makes the senders wait, which propagates backpressure to the earlier stages of a route. The backpressure
cannot cause a deadlock, even if the route visits a server twice, because a stage only ever waits for later stages.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Callable

from palm.core.effect import Effect, SendControl
from palm.core.message import Done, Header, Peer

REPORT_INTERVAL_NS = 20_000_000
"""The longest time for which reports of finished messages (`Done`) are delayed in order to combine them. A report that
covers more messages than any earlier report is sent at once, so that the sender's flow-control window can grow quickly.
"""


@dataclass(slots=True, eq=False)
class Receipt:
    """Counts the messages from one sender that share a route, stage and priority."""

    sender: Peer
    header: Header
    unreported: int = 0
    """The number of messages that have arrived and have not yet been reported to the sender as finished."""
    held: int = 0
    """How many of the unreported messages are still queued or running on this instance."""
    succeeded: int = 0
    failed: int = 0
    largest_report: int = 0
    """The largest number of messages that one report to the sender has covered so far."""
    report_at: int = 0
    """The time at which the next report of finished messages is sent, even if it covers only a few messages."""


class Receipts:
    """Decides when to send `Done` reports, which tell senders how many of their messages have finished.
    `is_backed_up(header)` must return whether the instance has a backlog of results for the stage after the header's
    stage.
    """

    def __init__(self, is_backed_up: Callable[[Header], bool]) -> None:
        self.deadline: int | None = None
        self._is_backed_up = is_backed_up
        self._of: dict[Peer, dict[int, Receipt]] = {}
        self.owed: dict[Receipt, None] = {}
        """The per-sender counters that include finished messages which have not yet been reported to the sender."""

    def arrived(self, sender: Peer, header: Header, count: int) -> Receipt:
        """Count newly arrived messages from `sender`, and return the counter. The caller must add the messages that it
        accepts to the counter's `held` field; all other messages are reported to the sender as finished.
        """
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
        """Return, for a heartbeat reply, how many of the sender's messages in each send window have not yet been
        reported as finished. Counters that have reached zero are deleted.
        """
        flows = {flow: receipt for flow, receipt in self._of.pop(sender, {}).items() if receipt.unreported}
        if flows:
            self._of[sender] = flows
        return tuple((flow, receipt.unreported) for flow, receipt in flows.items())

    def forget(self, sender: Peer) -> None:
        self._of.pop(sender, None)

    def report(self, now: int) -> list[Effect]:
        """Return the reports of finished messages that are due to be sent, and set `deadline` to the time of the next
        report.
        """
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

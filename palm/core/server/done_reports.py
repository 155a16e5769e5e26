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
class DoneCounter:
    """Counts the messages from one sender that share a route, stage and priority."""

    sender: Peer
    header: Header
    unreported: int = 0
    """The number of messages that have arrived and have not yet been reported to the sender as finished."""
    held: int = 0
    """The number of messages that have not been reported to the sender as finished and are still queued or running on
    this instance. At a join, this counts the messages that the sender's arrivals have released, so it can exceed
    `unreported`.
    """
    succeeded: int = 0
    failed: int = 0
    skipped: int = 0
    largest_report: int = 0
    """The largest number of messages that one report to the sender has covered so far."""
    report_at: int = 0
    """The time at which the next report of finished messages is sent, even if it covers only a few messages."""


class DoneReporter:
    """Decides when to send `Done` reports, which tell senders how many of their messages have finished.
    `is_backed_up(header)` must return whether the instance has a backlog of results for the stage after the header's
    stage.
    """

    def __init__(self, is_backed_up: Callable[[Header], bool]) -> None:
        self.deadline: int | None = None
        self._is_backed_up = is_backed_up
        self._by_sender: dict[Peer, dict[int, DoneCounter]] = {}
        self.pending: dict[DoneCounter, None] = {}
        """The counters of those senders that have not yet been told about all of their finished messages."""

    def record_arrivals(self, sender: Peer, header: Header, count: int) -> DoneCounter:
        """Count newly arrived messages from `sender`, and return the counter. The caller must increase the counter's
        `held` field by the number of messages that the instance accepts. Messages that are not counted in `held` are
        reported to the sender as finished.
        """
        counter = self.counter_for(sender, header)
        counter.unreported += count
        self.pending[counter] = None
        return counter

    def counter_for(self, sender: Peer, header: Header) -> DoneCounter:
        flows = self._by_sender.get(sender) or self._by_sender.setdefault(sender, {})
        return flows.get(header.flow) or flows.setdefault(header.flow, DoneCounter(sender, header))

    def record_finished(self, counter: DoneCounter, count: int) -> None:
        counter.held -= count
        self.pending[counter] = None

    def held_for(self, sender: Peer) -> tuple[tuple[int, int], ...]:
        """For each of the sender's send windows, return the number of messages that have not yet been reported to the
        sender as finished. The counts are sent in a heartbeat reply. Counters that have reached zero are deleted.
        """
        flows = {flow: counter for flow, counter in self._by_sender.pop(sender, {}).items() if counter.unreported}
        if flows:
            self._by_sender[sender] = flows
        return tuple((flow, counter.unreported) for flow, counter in flows.items())

    def forget(self, sender: Peer) -> None:
        self._by_sender.pop(sender, None)

    def has_due_reports(self, changed: DoneCounter | None, now: int) -> bool:
        """Return whether any report of finished messages is due. This check is faster than calling `due_reports`. If no
        report is due, update `deadline` to the time of the next report.

        The answer is valid only if two conditions have held since the last call of `due_reports`. First, the instance
        has had no backlog of results. Second, `changed` is the only counter whose number of finished messages has
        increased.
        """
        deadline = self.deadline
        if changed is not None:
            if now >= changed.report_at or changed.unreported - changed.held > changed.largest_report:
                return True
            if changed.failed and not changed.held:  # the sender is waiting for it, as `due_reports` explains
                return True
            if deadline is None or changed.report_at < deadline:
                self.deadline = changed.report_at
        return deadline is not None and now >= deadline

    def due_reports(self, now: int) -> list[Effect]:
        """Return the reports of finished messages that are due to be sent, and set `deadline` to the time of the next
        report.
        """
        # When one delayed report is due, all are sent, so that an instance with many senders needs only one timer.
        may_wait = self.deadline is None or now < self.deadline
        self.deadline = None
        effects: list[Effect] = []
        for counter in list(self.pending):
            count = max(0, counter.unreported - counter.held)
            if count and self._is_backed_up(counter.header):
                continue
            # Failures do not enlarge the sender's window, so that sender is probably waiting for this report.
            is_awaited = counter.failed and not counter.held
            if may_wait and 0 < count <= counter.largest_report and now < counter.report_at and not is_awaited:
                if self.deadline is None or counter.report_at < self.deadline:
                    self.deadline = counter.report_at
                continue
            del self.pending[counter]
            if count:
                done = Done(counter.header.flow, count, counter.succeeded, counter.failed, counter.skipped)
                effects.append(SendControl(counter.sender, done))
                counter.unreported = counter.held
                counter.succeeded = counter.failed = counter.skipped = 0
                counter.largest_report = max(count, counter.largest_report)
                counter.report_at = now + REPORT_INTERVAL_NS
        return effects

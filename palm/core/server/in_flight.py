"""Tracks the messages that an instance has accepted and not finished, grouped by the `Invoke` that started them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Iterable, Iterator

from palm.core.delivery.dedup import DedupTable
from palm.core.effect import Withdraw
from palm.core.event import Occupied, Unable
from palm.core.message import Batch, Header, JobId, Peer, Recall
from palm.core.server.dedup_tables import Row, row_of
from palm.core.server.receipts import Receipt


@dataclass(slots=True)
class Ticket:
    """The messages of one `Invoke`. `left` is the number that are unfinished."""

    header: Header
    memory: DedupTable
    expires: int | None
    left: int
    batch: Batch
    sender: Peer | None
    """The peer that sent the messages. None for messages joined by this instance, which may have several senders."""
    receipt: Receipt | None
    """Set if the sender wants `Done` reports."""


def open_to_all(most: int) -> int:
    """Return how much of the limit is available to any client.

    The last quarter is reserved for clients below their fair share, so that early clients cannot lock out later ones.
    """
    return most - most // 4


def withdrawals(tickets: Iterable[tuple[int, int]], recall: Recall) -> Iterator[Withdraw]:
    """Yield the `Withdraw` effects for a recall, given (ticket, unfinished messages) pairs, oldest first."""
    keep = recall.keep
    for ticket, left in tickets:
        if left > keep:
            yield Withdraw(ticket, keep, recall.if_blocked)
        keep = max(0, keep - left)


class InFlight:
    """Counts an instance's unfinished messages, for admission control and for status reports."""

    def __init__(self, now: int) -> None:
        self.count = 0
        """The number of unfinished messages: the sum of `left` over all tickets."""
        self.occupied = Occupied("", now)
        """The function, if any, that is running a long call in a child process."""
        self.unable = Unable(frozenset(), "")
        """The functions that currently cannot run here."""
        self._unable_since = now
        self.progress_at = now
        """When a message last finished, or when the instance last stopped being idle."""
        self._tickets: dict[int, Ticket] = {}
        """The tickets that have unfinished messages, by number."""
        self._of: dict[Peer, int] = {}
        """Each client's part of `count`. Clients without messages are removed."""
        self._next_ticket = 0

    def begin(self, taken: Ticket, now: int) -> int:
        """Register a ticket, and return its number for the `Invoke`."""
        ticket = self._next_ticket
        self._next_ticket += 1
        self._tickets[ticket] = taken
        if self.count == 0:
            self.progress_at = now
        self._add(taken.header.job.client, taken.left)
        return ticket

    def _add(self, client: Peer, count: int) -> None:
        self.count += count
        self._of[client] = self._of.get(client, 0) + count
        if not self._of[client]:
            del self._of[client]

    def tickets(self) -> list[tuple[int, Ticket]]:
        """Return the tickets with their numbers, oldest first."""
        return list(self._tickets.items())

    def has_some_of(self, client: Peer) -> bool:
        """Whether the client has unfinished messages here."""
        return client in self._of

    def room(self, client: Peer, most: int) -> int:
        """Return how many more messages the client may send, given the instance's overall limit."""
        here = self._of.get(client, 0)
        share = most // (len(self._of) + (not here))
        return max(0, open_to_all(most) - self.count, min(share - here, most - self.count))

    def end(self, ticket: int, count: int) -> Ticket:
        """Record that `count` messages of the ticket have finished, and return the ticket."""
        taken = self._tickets[ticket]
        taken.left -= count
        if not taken.left:
            del self._tickets[ticket]
        self._add(taken.header.job.client, -count)
        return taken

    def cannot(self, event: Unable, now: int) -> None:
        if not self.unable.why:
            self._unable_since = now
        self.unable = event

    def busy(self) -> tuple[str, int]:
        """Return the name of the running function ("" if idle) and the time of the last progress.

        For a function in a child process, the time is when that process started its current call.
        """
        if self.unable.why:
            return self.unable.why, self._unable_since
        function = next((taken.header.target.function for taken in self._tickets.values()), "")
        if self.occupied.function and function:
            return self.occupied.function, self.occupied.since
        return function, self.progress_at

    def rows(self) -> set[Row]:
        """Return the keys of the dedup tables that have unfinished messages."""
        return {row_of(taken.header) for taken in self._tickets.values()}

    def is_once(self, job: JobId) -> bool:
        """Whether the job has unfinished at-most-once messages here."""
        return any(taken.header.at_most_once for taken in self._tickets.values() if taken.header.job == job)

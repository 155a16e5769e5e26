"""The messages of a server instance that user code has or is about to get, by the `Invoke` that handed them over."""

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
    """The messages of one `Invoke`. `left` counts those that have not ended."""

    header: Header
    memory: DedupTable
    expires: int | None
    left: int
    batch: Batch
    sender: Peer | None
    """The peer that sent them. None for messages that were joined here, which may be from several."""
    receipt: Receipt | None
    """Set if the sender wants `Done` reports."""


def open_to_all(most: int) -> int:
    """How many of `most` messages any client may have. The last quarter is for clients that have less than their share,
    so that those who came first keep out nobody."""
    return most - most // 4


def withdrawals(tickets: Iterable[tuple[int, int]], recall: Recall) -> Iterator[Withdraw]:
    """Yield the effects for a recall. `tickets` has the number and the unfinished messages of each, oldest first."""
    keep = recall.keep
    for ticket, left in tickets:
        if left > keep:
            yield Withdraw(ticket, keep, recall.if_blocked)
        keep = max(0, keep - left)


class InFlight:
    def __init__(self, now: int) -> None:
        self.count = 0
        """Messages that were taken and have not ended: the sum of `left` over `_tickets`."""
        self.occupied = Occupied("", now)
        """A function that is busy in a process of its own, and since when."""
        self.unable = Unable(frozenset(), "")
        """The functions that cannot run here for now."""
        self._unable_since = now
        self.progress_at = now
        """When a message last ended, or when the first one began."""
        self._tickets: dict[int, Ticket] = {}
        """By number of the `Invoke`. Each has messages that have not ended."""
        self._of: dict[Peer, int] = {}
        """By client: its share of `count`. Has no client without messages."""
        self._next_ticket = 0
        """Above all numbers in `_tickets`."""

    def begin(self, taken: Ticket, now: int) -> int:
        """Returns the number for the `Invoke`."""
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
        """Whether messages of that client run."""
        return client in self._of

    def room(self, client: Peer, most: int) -> int:
        """How many more messages of that client fit if there may be `most` in all."""
        here = self._of.get(client, 0)
        share = most // (len(self._of) + (not here))
        return max(0, open_to_all(most) - self.count, min(share - here, most - self.count))

    def end(self, ticket: int, count: int) -> Ticket:
        """`count` messages of the `Invoke` have ended."""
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
        """The function that runs ("" for none), and since when no message has ended. For a function in a process of its
        own: since when that process has been busy, whatever else ends meanwhile."""
        if self.unable.why:
            return self.unable.why, self._unable_since
        function = next((taken.header.target.function for taken in self._tickets.values()), "")
        if self.occupied.function and function:
            return self.occupied.function, self.occupied.since
        return function, self.progress_at

    def rows(self) -> set[Row]:
        """The stages of which messages run."""
        return {row_of(taken.header) for taken in self._tickets.values()}

    def is_once(self, job: JobId) -> bool:
        """Whether messages of the job run that must not run twice."""
        return any(taken.header.at_most_once for taken in self._tickets.values() if taken.header.job == job)

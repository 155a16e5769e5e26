"""Tracks when a job's messages become overdue or expire."""

from __future__ import annotations

from collections import deque
from heapq import heappop, heappush
from typing import Iterable, Sequence

from palm.core.backoff import Backoff
from palm.core.client.flights import Flight, OpenMessages

RESEND_AFTER = Backoff(first_ns=5_000_000_000, max_ns=20_000_000_000)
RETRY_LEVELS = 3
"""The number of different durations that a message's reply timeout can have. The timeout doubles with each attempt to
send a message: 5 s, then 10 s, and 20 s from then on.
"""

RECHECK_DELAY_NS = 1_000_000_000
"""How soon overdue messages are checked again. Within this time, a server instance must confirm that it still holds an
overdue message; otherwise the client resends the message.
"""

SUSPENDED_NS = 3_600_000_000_000
"""The reply timeout of a live stream that has begun, which only starts again when it is over."""


class Timeouts:
    """The reply timeouts and the deadlines of a job's messages.

    A job can have thousands of unfinished messages, so there is one timeout per `Flight` (a group of messages that were
    sent together). There are only a few different timeout durations, so the timeouts are kept in one FIFO queue per
    duration instead of in a heap. The timeouts of finished messages are removed only when they reach the front of their
    queue.
    """

    def __init__(self, open_messages: OpenMessages) -> None:
        self._open = open_messages
        self._levels: list[deque[Flight]] = [deque() for _ in range(RETRY_LEVELS + 1)]
        """The groups of sent messages, in the order in which they time out. There is one queue for each timeout
        duration, and a final queue for overdue messages that are to be checked again.
        """
        self._expiries: list[tuple[int, int, Sequence[int]]] = []  # a heap

    def start(self, flight: Flight, *, will_query: bool) -> None:
        """Start the reply timeout of messages that were just sent.

        Set `will_query` if the client will ask the instances whether they still hold overdue messages before it resends
        them. With `will_query`, the timeout fires `RECHECK_DELAY_NS` earlier, to leave time for the instances to
        answer.
        """
        level = min(flight.attempt, RETRY_LEVELS) - 1
        flight.due = flight.sent_at + RESEND_AFTER.delay_ns(level + 1) - (RECHECK_DELAY_NS if will_query else 0)
        self._levels[level].append(flight)

    def start_one(self, flight: Flight, *, will_query: bool) -> int:
        """Start both the reply timeout and the deadline timer of a single message that is being sent for the first
        time. Returns the time of the reply timeout or of the deadline, whichever comes first.
        """
        flight.due = flight.sent_at + RESEND_AFTER.first_ns - (RECHECK_DELAY_NS if will_query else 0)
        self._levels[0].append(flight)
        if flight.expires is None:
            return flight.due
        heappush(self._expiries, (flight.expires, flight.sequences[0], flight.sequences))
        return min(flight.due, flight.expires)

    def add_deadline(self, sequences: range, expires: int) -> None:
        heappush(self._expiries, (expires, sequences.start, sequences))

    def clear(self) -> None:
        """Discard all deadline timers, and the reply timeouts of messages that were sent only once. Call this method
        when the job has no unfinished messages.
        """
        self._levels[0].clear()
        self._expiries.clear()

    def next_timer_at(self, floor: int) -> int | None:
        """Return the time of the next timeout or deadline, or None if there is none. All messages with a sequence
        number below `floor` must have ended.
        """
        first = None
        for level in self._levels:
            while level and not level[0].open_count:
                level.popleft()
            if level and (first is None or level[0].due < first):
                first = level[0].due
        while self._expiries:
            expires, _, sequences = self._expiries[0]
            if sequences[-1] >= floor and self._open.filter_open(sequences):
                return expires if first is None or expires < first else first
            heappop(self._expiries)
        return first

    def flights(self) -> list[Flight]:
        """Return every group of sent messages that still contains unfinished messages, ordered by timeout duration."""
        return [flight for level in self._levels for flight in level if flight.open_count]

    def pop_overdue(self, now: int) -> list[Flight]:
        """Remove and return every group of sent messages whose reply is overdue."""
        flights = []
        for level in self._levels:
            while level and (not level[0].open_count or level[0].due <= now):
                flight = level.popleft()
                if flight.open_count:
                    flights.append(flight)
        return flights

    def mark_queried(self, flight: Flight, now: int) -> list[int]:
        """Record that the client is asking the instances whether they hold these overdue messages, and schedule another
        check. Returns the sequence numbers of the messages.
        """
        flight.queried_at = now
        self.postpone(flight, now)
        return self._open.in_flight(flight)

    def confirm_held(self, sequences: Iterable[int], now: int) -> None:
        """Restart the timeout of overdue messages, because an instance has confirmed that it still holds them."""
        for flight, held in self._open.by_flight(sequences).items():
            if flight.queried_at is None:
                continue
            level = min(max(flight.timeout_period, flight.attempt), RETRY_LEVELS - 1)
            due = now + RESEND_AFTER.delay_ns(level + 1) - RECHECK_DELAY_NS
            rest = Flight(flight.link, held, flight.attempt, flight.sent_at, due, flight.expires, flight.window)
            rest.timeout_period = level + 1
            self._open.move(held, rest)
            flight.remove(len(held))
            if rest.window is not None:
                rest.window.add(len(held))
            self._levels[level].append(rest)

    def repeat_query(self, flight: Flight, now: int) -> list[int]:
        """Like `mark_queried`, for messages that are never resent. The time of the first query is kept."""
        if flight.queried_at is None:
            flight.queried_at = now
        flight.due = now + RESEND_AFTER.first_ns
        self._levels[0].append(flight)
        return self._open.in_flight(flight)

    def postpone(self, flight: Flight, now: int) -> None:
        """Schedule a group of overdue messages to be checked again soon."""
        flight.due = now + RECHECK_DELAY_NS
        self._levels[-1].append(flight)

    def suspend(self, flight: Flight, now: int) -> None:
        """Put off the timeout of a job's only message, which is a live stream."""
        for level in self._levels:
            level.clear()
        flight.due = now + SUSPENDED_NS
        self._levels[0].append(flight)

    def pop_expired(self, now: int) -> list[int]:
        """Return the unfinished messages whose deadline has passed."""
        late: list[int] = []
        while self._expiries and self._expiries[0][0] <= now:
            late += self._open.filter_open(heappop(self._expiries)[2])
        return late

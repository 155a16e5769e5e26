"""The client's state for one job."""

from __future__ import annotations

from bisect import insort
from collections import deque
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from typing import Iterable, Sequence

from palm.core.backoff import Backoff
from palm.core.client.flights import Flight, OpenMessages
from palm.core.client.phases import Phase
from palm.core.client.window import Window
from palm.core.delivery.parts import Gathering, Part
from palm.core.delivery.quarantine import Quarantine
from palm.core.message import Death, Header, JobId, Payload, Peer, Status
from palm.core.peers.links import Link
from palm.core.route import Route

RESEND_AFTER = Backoff(first_ns=5_000_000_000, max_ns=20_000_000_000)
RETRY_LEVELS = 3
"""The timeout for an answer doubles with each attempt: 5 s, 10 s, and 20 s from then on."""

RECHECK_DELAY_NS = 1_000_000_000
"""How soon an overdue flight is checked again. Instances have this long to confirm that they hold its messages before
they are resent.
"""


PartEnd = tuple[Payload, int]
"""The payload and status of a finished part."""


@dataclass(slots=True)
class Waiting:
    """Messages waiting to be sent. If they were sent to `before` earlier, they go there again while it is alive."""

    sequences: Sequence[int]
    attempt: int = 1
    expires: int | None = None
    before: Link | None = None
    pinned: bool = False
    """True if they may go only to `before`, because they are at-most-once and have already run there."""
    avoid: Peer | None = None
    """The instance on which their function raised. The retry goes to another one if there is any."""


@dataclass(slots=True)
class EndCounts:
    """Message counts by outcome. `delivered` counts the results that the caller has consumed."""

    delivered: int = 0
    failed: int = 0
    expired: int = 0
    dead_lettered: int = 0
    overloaded: int = 0
    """The expired messages that were rejected early, because they could not have met their deadline."""


class JobState:
    """Everything that a client knows about one job: its open messages, where they are, and when to resend them.

    Servers store nothing durably, so the client keeps each message until it knows the outcome. A message moves from
    `waiting` into a `Flight` when it is sent, and back if it is lost or rejected. Timeouts are tracked per flight
    rather than per message. This class does not choose instances; `LoadBalancer` does.
    """

    def __init__(
        self,
        job: JobId,
        route: Route,
        window: Window,
        deadline: int | None,
        at_most_once: bool,
        now: int,
        trace: bytes = b"",
        session: str = "",
        early: bool = False,
        urgency: int = 0,
    ) -> None:
        self.id = job
        self.route = route
        self.whole_route = route
        """The route that the caller asked for. `route` is the part of it that this job covers."""
        self.phase: Phase | None = None
        """Set if `route` ends in a reduction."""
        self.parent: JobState | None = None
        """The job that opened this one for its next phase or its fold rounds. None if the caller opened it."""
        self.endless = False
        """True for a job that carries single calls, whose source never ends."""
        self.emitted = 0
        """The number of results that reductions have produced, over all phases."""
        self.header = Header(job, route, 0, at_most_once, trace, session=session, early=early, urgency=urgency)
        """The header of messages sent to the first stage."""
        self.window = window
        self.deadline = deadline
        self.at_most_once = at_most_once
        self.ready = False
        """True once every server on the route has an instance. The source is not read before that."""
        self.ended = False
        """True once the caller has been told that the job has ended."""
        self.source_ended = False
        """True once the source is exhausted, so that `sent` is final."""
        self.sent = 0
        """The number of payloads read from the source, which is also the next sequence number."""
        self.floor = 0
        """All messages below this sequence number have ended. Reading `watermark` updates it."""
        self.demanded = 0
        """The number of payloads requested from the source and not yet received. Meaningless for single calls."""
        self.source_bytes = 0
        """The total size of the payloads read from the source."""
        self.untaken = 0
        """The number of outcomes that are ready and that the caller has not consumed."""
        self.untaken_ok = 0
        """How many of the `untaken` outcomes are successful results."""
        self.held_bytes = 0
        """The memory used by the payloads of open messages and by unconsumed results."""
        self.ends = EndCounts()
        self.duplicates = 0
        """The number of answers that arrived for messages that had already ended."""
        self.retries = 0
        """The number of times that a message was resent."""
        self.opened_at = now
        self.progress_at = now
        self.open_messages = OpenMessages()
        """The messages that have not ended. Their sequence numbers are in `range(floor, sent)`."""
        self.waiting: deque[Waiting] = deque()
        """Messages to send as soon as an instance has room. Some may have ended while they waited."""
        # Kept in sequence order, because an ordered sink accepts no other.
        self.suspects: deque[Waiting] = deque()
        # Deaths are counted per server, because a failing host may take down an instance of every stage.
        self.deaths: dict[int, dict[str, list[Peer]]] = {}
        self._moved: dict[Peer, set[int]] = {}
        """For each silent instance, the messages that were resent elsewhere and that it may still hold."""
        self.quarantine: Quarantine[Waiting] = Quarantine()
        """Messages that an instance of a later stage held when it died."""
        # The parts received so far of each split message.
        self.gathering: dict[int, Gathering[PartEnd]] = {}
        self.gathered_bytes: dict[int, int] = {}
        """The total size of each message's parts in `gathering`."""
        self.grows_at: int | None = None
        """When slow start next enlarges the window, if no result has arrived by then."""
        self.accepted_at = now
        """When payloads last arrived from the source."""
        self.tries: dict[int, int] = {}
        """For each message, how many times the first stage's function has raised."""
        self._delayed: list[tuple[int, int, Waiting]] = []
        """A heap of the messages that are waiting for a backoff."""
        self._delays = 0
        self.refusals = 0
        """The number of rejections by later stages since a message last ended."""
        self.refused_until = 0
        """When to resend the messages that a later stage rejected most recently."""
        self._retries: list[deque[Flight]] = [deque() for _ in range(RETRY_LEVELS + 1)]
        """Flights in order of `due`, with one queue for each timeout length. The last queue is for quick rechecks."""
        self._expiries: list[tuple[int, int, Sequence[int]]] = []  # a heap

    def restrict_route(self, route: Route) -> None:
        """Restrict the job to this part of its route. Must be called before the first message is sent."""
        self.route = route
        self.header = replace(self.header, route=route)

    def forbid_repeats(self) -> None:
        """Make the job at-most-once, because a function on its route must not run twice.

        This applies to the whole route, since the client cannot tell which stage a lost message had reached.
        """
        if not self.at_most_once:
            self.at_most_once = True
            self.header = replace(self.header, at_most_once=True)

    @property
    def in_flight(self) -> int:
        """The number of open messages plus the results that the caller has not consumed."""
        absorbed = 0 if self.phase is None else self.phase.absorbed
        return len(self.open_messages) + self.untaken_ok + absorbed

    @property
    def root(self) -> JobState:
        """The job that the caller opened."""
        return self if self.parent is None else self.parent.root

    @property
    def watermark(self) -> int:
        self.floor = self.open_messages.first(self.floor, self.sent)
        return self.floor

    def accept(self, payloads: list[bytes], now: int, deadline: int | None = None) -> None:
        """Add new messages from the source. `deadline` overrides the job's deadline."""
        if not self.open_messages:
            self.progress_at = now  # the time spent idle is not a stall
        self.window.passed(self.sent - len(self.open_messages) - self.untaken, now)
        first, self.accepted_at = self.sent, now
        sequences = range(first, first + len(payloads))
        self.sent = sequences.stop
        if deadline is None:
            deadline = self.deadline
        expires = None if deadline is None else now + deadline
        self.open_messages.add(sequences, payloads, Flight(None, sequences, 1, 0, 0, expires))
        size = sum(map(len, payloads))
        self.held_bytes += size
        self.source_bytes += size
        self.window.record_payloads(len(payloads), size, now)
        self.demanded -= len(payloads)
        self.waiting.append(Waiting(sequences, 1, expires))
        if expires is not None:
            heappush(self._expiries, (expires, first, sequences))

    def requeue(self, group: Waiting) -> None:
        """Queue messages to be sent again, ahead of the younger ones that are waiting."""
        if group.sequences:
            insort(self.waiting, group, key=_first_sequence)

    def delay(self, group: Waiting, until: int) -> None:
        """Queue messages to be sent again at that time."""
        self._delays += 1
        heappush(self._delayed, (until, self._delays, group))

    def wake(self, now: int) -> None:
        """Move the messages whose delay is over to `waiting`."""
        while self._delayed and self._delayed[0][0] <= now:
            self.requeue(heappop(self._delayed)[2])

    def depart(self, group: Waiting, sequences: Sequence[int], link: Link, now: int) -> Flight:
        """Record that these messages of the group are being sent over `link`."""
        level = min(group.attempt, RETRY_LEVELS) - 1
        due, window = now + RESEND_AFTER.delay_ns(level + 1), link.window(self.header)
        window.sent(len(sequences), now)
        if not self.at_most_once:
            due -= RECHECK_DELAY_NS  # leave time to ask for it before resending
        flight = Flight(link, sequences, group.attempt, now, due, group.expires, None if window.is_reported else window)
        self.open_messages.move(sequences, flight)
        self._retries[level].append(flight)
        return flight

    def end(self, sequences: Sequence[int]) -> None:
        """Drop all state of these messages, which must be open."""
        self.held_bytes -= self.open_messages.end(sequences)
        if self.deaths:
            for sequence in sequences:
                self.deaths.pop(sequence, None)
        if self.tries:
            for sequence in sequences:
                self.tries.pop(sequence, None)
        for moved in self._moved.values():
            moved.difference_update(sequences)
        if self.gathering:
            for sequence in sequences:
                if self.gathering.pop(sequence, None) is not None:
                    self.held_bytes -= self.gathered_bytes.pop(sequence)

    def gather(self, part: Part, end: PartEnd) -> PartEnd | None:
        """Add one part of a message, and return the message's outcome if it is now complete.

        The outcome is all results in path order, or else the first part that failed or expired.
        """
        sequence = int(part)
        gathering = self.gathering.get(sequence)
        if gathering is None:
            gathering = self.gathering[sequence] = Gathering()
            self.gathered_bytes[sequence] = 0
        if not gathering.add(part.path, end):
            self.duplicates += 1
            return None
        size = len(end[0])
        self.gathered_bytes[sequence] += size
        self.held_bytes += size
        if not gathering.is_complete:
            return None
        ends = list(gathering.values())
        for payload, status in ends:
            if status not in (Status.OK, Status.EMPTY):
                return payload, status
        results = [payload for payload, status in ends if status == Status.OK and isinstance(payload, bytes)]
        return tuple(results), Status.MANY

    def recall(self, flight: Flight) -> list[int]:
        """Remove the remaining messages from a flight and return them. They are unassigned until they are resent."""
        left = self.open_messages.of(flight)
        if left:
            self.open_messages.move(left, Flight(None, left, flight.attempt, 0, 0, flight.expires))
            flight.remove(len(left))
        return left

    def take_back(self, sequences: Sequence[int]) -> list[Waiting]:
        """Remove these messages from their flights, and return them grouped by flight."""
        groups: dict[int, Waiting] = {}
        for sequence in sequences:
            flight = self.open_messages.get(sequence)
            if flight is None or flight.link is None:
                continue
            group = groups.get(id(flight))
            if group is None:
                group = groups[id(flight)] = Waiting([], flight.attempt, flight.expires, flight.link)
            assert isinstance(group.sequences, list)
            group.sequences.append(sequence)
            flight.remove(1)
        for group in groups.values():
            self.open_messages.move(group.sequences, Flight(None, group.sequences, group.attempt, 0, 0, group.expires))
        return list(groups.values())

    def died_with(self, sequence: int, server: str, instance: Peer) -> list[Peer] | None:
        """Record that `instance` of `server` died holding the message.

        Returns all instances of that server that have died with it, or None if this death was already recorded.
        """
        dead = self.deaths.setdefault(sequence, {}).setdefault(server, [])
        if instance in dead:
            return None
        dead.append(instance)
        return dead

    def clear_deaths_of(self, instance: Peer) -> None:
        """Undo the deaths recorded for an instance that turned out to be alive.

        Messages that were suspects only because of it return to the normal queue.
        """
        for sequence, servers in list(self.deaths.items()):
            for server, dead in list(servers.items()):
                if instance in dead:
                    dead.remove(instance)
                    if not dead:
                        del servers[server]
            if not servers:
                del self.deaths[sequence]
        cleared = [group for group in self.suspects if not self.is_suspect(group.sequences[0])]
        if cleared:
            self.suspects = deque(group for group in self.suspects if self.is_suspect(group.sequences[0]))
        together: dict[tuple[int, int | None], list[int]] = {}
        for group in cleared + self.quarantine.release(self.deaths):
            together.setdefault((group.attempt, group.expires), []).extend(group.sequences)
        for key, sequences in together.items():
            self.requeue(Waiting(sequences, *key))

    def suspect(self, sequence: int, attempt: int, expires: int | None) -> None:
        """Queue a suspect to be sent in a frame of its own, in sequence order."""
        insort(self.suspects, Waiting([sequence], attempt, expires), key=_first_sequence)

    def moved_from(self, instance: Peer, sequences: Sequence[int]) -> None:
        """Record that these messages are being resent elsewhere while the silent `instance` may still hold them.

        If the instance turns out to be dead, each of them counts one more death.
        """
        self._moved.setdefault(instance, set()).update(sequences)

    def moved_before(self, instance: Peer) -> list[int]:
        """Remove and return the open messages that `moved_from` recorded for an instance that is now gone."""
        return sorted(self._moved.pop(instance, ()))

    def waits(self, sequence: int) -> bool:
        """Whether a message in `waiting` or `suspects` still has to be sent from there.

        It may have ended since, or been lost at a later stage and moved to `quarantine`.
        """
        flight = self.open_messages.get(sequence)
        return flight is not None and flight.link is None and sequence not in self.quarantine

    def is_suspect(self, sequence: int) -> bool:
        """Whether an instance of the first stage died holding the message."""
        return self.route[0].server in self.deaths.get(sequence, ())

    def killed_again(self, sequence: int) -> bool:
        """Whether more than one instance of the first stage died holding the message."""
        return len(self.deaths.get(sequence, {}).get(self.route[0].server, ())) > 1

    def deaths_of(self, sequence: int) -> tuple[Death, ...]:
        """Return the instances, at any stage, that died holding the message."""
        servers = self.deaths.get(sequence, {}).items()
        return tuple(Death(server, instance) for server, dead in servers for instance in dead)

    def flights(self) -> list[Flight]:
        """Return all flights that have open messages, grouped by timeout length."""
        return [flight for level in self._retries for flight in level if flight.left]

    def due(self) -> int | None:
        """Return the time of the next timeout, deadline, backoff or slow-start step, or None."""
        first = self._delayed[0][0] if self._delayed else None
        if self.grows_at is not None and (first is None or self.grows_at < first):
            first = self.grows_at
        for level in self._retries:
            while level and not level[0].left:
                level.popleft()
            if level and (first is None or level[0].due < first):
                first = level[0].due
        while self._expiries and not self._expiries_alive():
            heappop(self._expiries)
        if self._expiries and (first is None or self._expiries[0][0] < first):
            first = self._expiries[0][0]
        return first

    def overdue(self, now: int) -> list[Flight]:
        """Remove the overdue flights from their queues, and return them."""
        flights = []
        for level in self._retries:
            while level and (not level[0].left or level[0].due <= now):
                flight = level.popleft()
                if flight.left:
                    flights.append(flight)
        return flights

    def mark_queried(self, flight: Flight, now: int) -> list[int]:
        """Mark an overdue flight as queried, schedule a recheck, and return its messages."""
        flight.asked_at = now
        self.postpone(flight, now)
        return self.open_messages.of(flight)

    def confirm_held(self, sequences: Iterable[int], now: int) -> None:
        """Restart the timeout of queried messages, because an instance has confirmed that it holds them."""
        theirs: dict[Flight, list[int]] = {}
        for sequence in sequences:
            flight = self.open_messages.get(sequence)
            if flight is not None and flight.asked_at is not None:
                theirs.setdefault(flight, []).append(sequence)
        for flight, some in theirs.items():
            level = min(max(flight.waits, flight.attempt), RETRY_LEVELS - 1)
            due = now + RESEND_AFTER.delay_ns(level + 1) - RECHECK_DELAY_NS
            rest = Flight(flight.link, some, flight.attempt, flight.sent_at, due, flight.expires, flight.window)
            rest.waits = level + 1
            self.open_messages.move(some, rest)
            flight.remove(len(some))
            if rest.window is not None:
                rest.window.add(len(some))
            self._retries[level].append(rest)

    def extend_timeout(self, flight: Flight, now: int) -> None:
        """Restart the timeout of an overdue flight."""
        level = min(flight.waits, RETRY_LEVELS) - 1
        flight.due = now + RESEND_AFTER.delay_ns(level + 1)
        self._retries[level].append(flight)

    def postpone(self, flight: Flight, now: int) -> None:
        """Schedule an overdue flight to be checked again soon."""
        flight.due = now + RECHECK_DELAY_NS
        self._retries[-1].append(flight)

    def expired(self, now: int) -> list[int]:
        """Return the open messages whose deadline has passed."""
        late: list[int] = []
        while self._expiries and self._expiries[0][0] <= now:
            late += self.open_messages.present(heappop(self._expiries)[2])
        return late

    def _expiries_alive(self) -> bool:
        sequences = self._expiries[0][2]
        return sequences[-1] >= self.floor and bool(self.open_messages.present(sequences))


def _first_sequence(group: Waiting) -> int:
    return group.sequences[0]

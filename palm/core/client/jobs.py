"""A client's job: which messages have not ended, where each is, and when it is to be sent again.

Time-outs are kept by flight (`palm.core.client.flights`), not by message. The job knows no links and chooses no peers:
`palm.core.client.node` does.
"""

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
"""The waits for an answer double from attempt to attempt: 5, 10, then always 20 s."""

RECHECK_DELAY_NS = 1_000_000_000
"""How soon an overdue flight is looked at again (ns), and how long instances have to say that they have its messages
before these are sent again."""


PartEnd = tuple[Payload, int]
"""How a part ended: its payload, and its status."""


@dataclass(slots=True)
class Waiting:
    """Messages that wait to be sent. `before` is the instance that had them: they go there again if it lives."""

    sequences: Sequence[int]
    attempt: int = 1
    expires: int | None = None
    before: Link | None = None
    pinned: bool = False
    """They may go to `before` only: they have run there, and must not run twice."""
    avoid: Peer | None = None
    """The instance on which their function raised. The retry goes to another one if there is any."""


@dataclass(slots=True)
class EndCounts:
    """How many messages ended in which way. `delivered` counts results that the caller has taken."""

    delivered: int = 0
    failed: int = 0
    expired: int = 0
    dead_lettered: int = 0
    overloaded: int = 0
    """The expired messages that were rejected early, because they could not have met their deadline."""


class JobState:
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
        """Set where `route` ends in a reduction."""
        self.parent: JobState | None = None
        """The job that opened this one, for its next phase or for its rounds; None for a job of the caller's."""
        self.endless = False
        """The source never ends: single calls use the job."""
        self.emitted = 0
        """Results that reductions gave, in all phases."""
        self.header = Header(job, route, 0, at_most_once, trace, session=session, early=early, urgency=urgency)
        """The header of messages on their way to the first stage."""
        self.window = window
        self.deadline = deadline
        self.at_most_once = at_most_once
        self.ready = False
        """Each server of the route has an instance. Before that, the source is asked for nothing."""
        self.ended = False
        """The caller was told that the job is over."""
        self.source_ended = False
        """The source gives no more payloads: `sent` is final."""
        self.sent = 0
        """Payloads that the source gave so far. The next message gets this sequence."""
        self.floor = 0
        """0 <= floor <= sent: all messages below it have ended. `watermark` brings it up to date."""
        self.demanded = 0
        """Payloads that the source was asked for and has not given yet. Calls come unasked: there it says nothing."""
        self.source_bytes = 0
        """Bytes of all payloads that the source gave so far."""
        self.untaken = 0
        """untaken >= 0: outcomes that were delivered and that the caller has not taken."""
        self.untaken_ok = 0
        """0 <= untaken_ok <= untaken: those of them that are results."""
        self.held_bytes = 0
        """Bytes in memory: payloads of messages that have not ended, and results that the caller has not taken."""
        self.ends = EndCounts()
        self.duplicates = 0
        """Answers that came for messages which had ended already."""
        self.retries = 0
        """How often messages were sent again."""
        self.opened_at = now
        self.progress_at = now
        self.open_messages = OpenMessages()
        """The messages that have not ended: floor <= sequence < sent."""
        self.waiting: deque[Waiting] = deque()
        """Messages to be sent as soon as an instance can take them. Some of them may have ended meanwhile."""
        # In the order sent: a sink may take them in that order only.
        self.suspects: deque[Waiting] = deque()
        # Instances that died with a message, by their server: one host may take an instance of each stage with it.
        self.deaths: dict[int, dict[str, list[Peer]]] = {}
        self._moved: dict[Peer, set[int]] = {}
        """By silent instance: the messages that it may still have, and that were also sent to another one."""
        self.quarantine: Quarantine[Waiting] = Quarantine()
        """Messages that an instance of a later stage had when it died."""
        # What has come of messages that were split, until all of it has.
        self.gathering: dict[int, Gathering[PartEnd]] = {}
        self.gathered_bytes: dict[int, int] = {}
        """By message: the bytes of its parts in `gathering`."""
        self.grows_at: int | None = None
        """When the source may be asked for more messages, although no result has come yet."""
        self.accepted_at = now
        """When the source last gave payloads."""
        self.tries: dict[int, int] = {}
        """By message: how often the function of the first stage has raised for it."""
        self._delayed: list[tuple[int, int, Waiting]] = []
        """A heap of the messages that may be sent again at a later time."""
        self._delays = 0
        self.refusals = 0
        """How often later stages have refused messages since a message last ended."""
        self.refused_until = 0
        """When the messages that a later stage last refused are sent again."""
        self._retries: list[deque[Flight]] = [deque() for _ in range(RETRY_LEVELS + 1)]
        """The flights in order of `due`, one queue for each waiting time. The last queue is for flights that are looked
        at again soon."""
        self._expiries: list[tuple[int, int, Sequence[int]]] = []  # a heap

    def go_along(self, route: Route) -> None:
        """Cover only this part of the route. Called before the first message."""
        self.route = route
        self.header = replace(self.header, route=route)

    def forbid_repeats(self) -> None:
        """One of the functions on the route must not run twice. The client does not know at which stage a message is,
        so no message of the job is sent again once it may have run."""
        if not self.at_most_once:
            self.at_most_once = True
            self.header = replace(self.header, at_most_once=True)

    @property
    def in_flight(self) -> int:
        """Messages that have not ended, and results that the caller has not taken."""
        absorbed = 0 if self.phase is None else self.phase.absorbed
        return len(self.open_messages) + self.untaken_ok + absorbed

    @property
    def root(self) -> JobState:
        """The job that the caller knows."""
        return self if self.parent is None else self.parent.root

    @property
    def watermark(self) -> int:
        self.floor = self.open_messages.first(self.floor, self.sent)
        return self.floor

    def accept(self, payloads: list[bytes], now: int, deadline: int | None = None) -> None:
        """Take new messages from the source. `deadline` overrides that of the job."""
        if not self.open_messages:
            self.progress_at = now  # it moves again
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
        """Note that these messages of the group are sent to that peer now."""
        level = min(group.attempt, RETRY_LEVELS) - 1
        due, window = now + RESEND_AFTER.delay_ns(level + 1), link.window(self.header)
        window.sent(len(sequences), now)
        if not self.at_most_once:
            due -= RECHECK_DELAY_NS  # asked for, before it is sent again
        flight = Flight(link, sequences, group.attempt, now, due, group.expires, None if window.is_reported else window)
        self.open_messages.move(sequences, flight)
        self._retries[level].append(flight)
        return flight

    def end(self, sequences: Sequence[int]) -> None:
        """End these messages. None of them may have ended before."""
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
        """Add one part of a message. Returns how the message ends if this was its last missing part: with all results
        in the order of their paths, or as its first part that failed or expired."""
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
        """Take back the messages that are left of a flight, and return them. They have no flight until they are sent
        again."""
        left = self.open_messages.of(flight)
        if left:
            self.open_messages.move(left, Flight(None, left, flight.attempt, 0, 0, flight.expires))
            flight.less(len(left))
        return left

    def take_back(self, sequences: Sequence[int]) -> list[Waiting]:
        """Take back some messages, in groups that belonged to one flight."""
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
            flight.less(1)
        for group in groups.values():
            self.open_messages.move(group.sequences, Flight(None, group.sequences, group.attempt, 0, 0, group.expires))
        return list(groups.values())

    def died_with(self, sequence: int, server: str, instance: Peer) -> list[Peer] | None:
        """Count a death: `instance` of `server` had the message when it died. Returns all instances of that server that
        died with it, or None if this death was counted before."""
        dead = self.deaths.setdefault(sequence, {}).setdefault(server, [])
        if instance in dead:
            return None
        dead.append(instance)
        return dead

    def clear_deaths_of(self, instance: Peer) -> None:
        """`instance` counted as dead and is heard again, so it did not die with any message. Messages that are suspects
        for no other reason are sent like all others."""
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
        """Queue the message to be sent in a frame of its own, in the order of sequences."""
        insort(self.suspects, Waiting([sequence], attempt, expires), key=_first_sequence)

    def moved_from(self, instance: Peer, sequences: Sequence[int]) -> None:
        """The silent `instance` may still have these messages, and they are sent to another one. If it turns out to be
        dead, this counts as a death for each of them."""
        self._moved.setdefault(instance, set()).update(sequences)

    def moved_before(self, instance: Peer) -> list[int]:
        """The instance is gone: the messages of `moved_from` that have not ended."""
        return sorted(self._moved.pop(instance, ()))

    def waits(self, sequence: int) -> bool:
        """Whether a message of `waiting` or `suspects` is still to be sent from there. It may have ended, or a later
        stage lost it meanwhile: then it waits in `quarantine`, or was sent from there."""
        flight = self.open_messages.get(sequence)
        return flight is not None and flight.link is None and sequence not in self.quarantine

    def is_suspect(self, sequence: int) -> bool:
        """Whether an instance of the first stage died with the message."""
        return self.route[0].server in self.deaths.get(sequence, ())

    def killed_again(self, sequence: int) -> bool:
        """Whether more than one instance of the first stage died with the message."""
        return len(self.deaths.get(sequence, {}).get(self.route[0].server, ())) > 1

    def deaths_of(self, sequence: int) -> tuple[Death, ...]:
        """The deaths of the message, at all stages."""
        servers = self.deaths.get(sequence, {}).items()
        return tuple(Death(server, instance) for server, dead in servers for instance in dead)

    def flights(self) -> list[Flight]:
        """All flights with messages that have not ended, by waiting time."""
        return [flight for level in self._retries for flight in level if flight.left]

    def due(self) -> int | None:
        """When something has to be done next: a flight becomes overdue, a deadline passes, or a pause ends."""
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
        """Take the overdue flights out of their queues, and return them."""
        flights = []
        for level in self._retries:
            while level and (not level[0].left or level[0].due <= now):
                flight = level.popleft()
                if flight.left:
                    flights.append(flight)
        return flights

    def ask_for(self, flight: Flight, now: int) -> list[int]:
        """The client asks the instances for this overdue flight: return its messages, and look at it again soon."""
        flight.asked_at = now
        self.postpone(flight, now)
        return self.open_messages.of(flight)

    def held(self, sequences: Iterable[int], now: int) -> None:
        """An instance says that it has these messages. Those that were asked for get a new flight, with a new waiting
        time."""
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
            flight.less(len(some))
            if rest.window is not None:
                rest.window.add(len(some))
            self._retries[level].append(rest)

    def wait_on(self, flight: Flight, now: int) -> None:
        """Wait for an overdue flight as long as before."""
        level = min(flight.waits, RETRY_LEVELS) - 1
        flight.due = now + RESEND_AFTER.delay_ns(level + 1)
        self._retries[level].append(flight)

    def postpone(self, flight: Flight, now: int) -> None:
        """Look at an overdue flight again soon."""
        flight.due = now + RECHECK_DELAY_NS
        self._retries[-1].append(flight)

    def expired(self, now: int) -> list[int]:
        """The messages whose deadline has passed and that have not ended."""
        late: list[int] = []
        while self._expiries and self._expiries[0][0] <= now:
            late += self.open_messages.present(heappop(self._expiries)[2])
        return late

    def _expiries_alive(self) -> bool:
        sequences = self._expiries[0][2]
        return sequences[-1] >= self.floor and bool(self.open_messages.present(sequences))


def _first_sequence(group: Waiting) -> int:
    return group.sequences[0]

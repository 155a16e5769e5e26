"""`Inbox`, which keeps one new task from making every idle dispatcher query the journal.

A notice reaches all of a server's dispatchers, and its text ranks them. The first acts at once. The others *defer*
it, and follow in waves that double in size, in case the earlier ones are busy or dead, or there is work for many. A
dispatcher that has acted checks the journal, and sends a *receipt* if none of the work is left. The others then drop
the notice. Without a receipt every dispatcher acts, so a wrong rank or a lost receipt never costs more than the wait.

A task that computes slows down the others in its process, so dispatchers announce when they become busy or idle. An
idle one skips the busy ones that rank before it, and a busy one waits one more wave while any other is idle.

Every idle dispatcher still queries the journal if a round trip to it takes more than 20 to 60 ms, from a route's third
stage on, or if a task must wait for its `rate` or `batch`.

This module does no I/O. All times are the host's (ns).
"""

from __future__ import annotations

from collections import OrderedDict
from math import inf
from typing import Mapping, NamedTuple
from zlib import crc32

from palm.tasks import notices
from palm.tasks.roster import Member

MAX_EAGER_DISPATCHERS = 4
"""With up to this many, all act at once, because a receipt would cost about as much as it saves."""

MAX_DELAY_NS = {notices.READY: 250_000_000, notices.CHECK: 150_000_000, notices.FIRE: 150_000_000}
"""The kinds of notices that may be deferred. Either of the others leads to a `READY`, so two delays can add up."""

MAX_SECOND_STAGE_DELAY_NS = 80_000_000
"""The delays of a route's stages add up too. To keep the sum under half a second, further stages get none."""

MIN_WAVE_NS = 50_000_000

RECEIPT_ROUND_TRIPS = 4
"""How long a receipt takes to arrive: up to two round trips to claim, and two to check and send."""

MAX_RECEIPT_NOTICES = 50
"""Keeps a receipt within the 512 bytes that every pipe writes atomically."""

MAX_COUNTED_TEXTS = 1_000


class _Deferred(NamedTuple):
    text: str
    arrived_at: int
    act_at: int
    all_act_at: int


class Inbox:
    """Decides when a dispatcher acts on the notices from the journal. Only the dispatcher's thread uses it."""

    def __init__(self, dispatcher: str) -> None:
        self.is_crowded = False
        """Whether the server has so many dispatchers that they defer notices."""
        self._dispatcher = dispatcher
        self._peers = [dispatcher]
        """The dispatchers that run the same functions, including this one, in the same order for all of them."""
        self._position = 0
        """The index of this dispatcher in `_peers`."""
        self._busy: set[str] = set()
        self._announced_status = notices.IDLE
        self._is_listening = False
        self._wave_ns = MIN_WAVE_NS
        self._counts = OrderedDict[str, int]()
        self._urgent: list[str] = []
        self._deferred: dict[str, _Deferred] = {}
        self._unanswered: dict[str, _Deferred] = {}
        """The notices that were taken, and that others may still be deferring. Both mappings are keyed by id."""

    @property
    def due_at(self) -> float:
        return min((notice.act_at for notice in self._deferred.values()), default=inf)

    def on_heartbeat(self, dispatchers: Mapping[str, Member], round_trip_ns: int) -> None:
        own = dispatchers[self._dispatcher]
        of_server = {id: member for id, member in dispatchers.items() if member.server == own.server}
        functions = set(own.claimable or ())
        peers = sorted(id for id, member in of_server.items() if set(member.claimable or ()) == functions)
        if self._dispatcher in self._busy and set(peers).difference(self._peers):
            self.repeat_status()  # a new dispatcher takes all the others for idle
        self._peers, self._position = peers, peers.index(self._dispatcher)
        self._busy &= dispatchers.keys()
        self.is_crowded = len(of_server) > MAX_EAGER_DISPATCHERS
        self._wave_ns = max(MIN_WAVE_NS, RECEIPT_ROUND_TRIPS * round_trip_ns)

    def set_busy(self, is_busy: bool) -> None:
        self._mark(self._dispatcher, is_busy)

    def take_status(self) -> str:
        """Return the notice that this dispatcher has become busy or idle, or "" if the others need none."""
        status = notices.BUSY if self._dispatcher in self._busy else notices.IDLE
        if status == self._announced_status or not self.can_defer(notices.READY):
            return ""
        self._announced_status = status
        return f"{notices.HANDLED} {status} {self._dispatcher}"

    def repeat_status(self) -> None:
        """Call this if the last notice from `take_status` may not have reached every dispatcher."""
        self._announced_status = ""

    def _mark(self, dispatcher: str, is_busy: bool) -> None:
        if is_busy == (dispatcher in self._busy):
            return
        if is_busy:
            self._busy.add(dispatcher)
        else:
            self._busy.remove(dispatcher)
        self._deferred = {id: self._defer(notice.text, notice.arrived_at) for id, notice in self._deferred.items()}

    def can_defer(self, text: str) -> bool:
        """Whether a receipt for this notice is worth waiting for, and could arrive in time."""
        return self.is_crowded and self._is_listening and self._wave_ns <= _max_delay_ns(text)

    def add(self, text: str, arrived_at: int) -> None:
        self._is_listening = True
        kind, _, arguments = text.partition(" ")
        status, _, dispatcher = arguments.partition(" ")
        if not text:  # notices may have been lost
            self._busy &= {self._dispatcher}
        if kind == notices.HANDLED and status in (notices.BUSY, notices.IDLE):
            if dispatcher != self._dispatcher:
                self._mark(dispatcher, status == notices.BUSY)
        elif kind == notices.HANDLED:
            for id in arguments.split():
                self._deferred.pop(id, None)
                self._unanswered.pop(id, None)
        elif kind == notices.RETURNED:
            self._urgent += [notice.text for notice in self._deferred.values()]
            self._deferred.clear()
        elif self.can_defer(text):
            self._deferred[self._next_id(text)] = self._defer(text, arrived_at)
        else:
            self._urgent.append(text)

    def _defer(self, text: str, arrived_at: int) -> _Deferred:
        all_act_at = arrived_at + _max_delay_ns(text)
        act_at = min(arrived_at + self._wave_of(text) * self._wave_ns, all_act_at)
        return _Deferred(text, arrived_at, act_at, all_act_at)

    def _wave_of(self, text: str) -> int:
        if len(self._peers) <= MAX_EAGER_DISPATCHERS:
            return 0
        first = crc32(text.encode()) % len(self._peers)
        if not self._busy:
            return ((self._position - first) % len(self._peers)).bit_length()
        ranked = self._peers[first:] + self._peers[:first]
        idle = [peer for peer in ranked if peer not in self._busy]
        if self._dispatcher in idle:
            return idle.index(self._dispatcher).bit_length()
        wave = ranked.index(self._dispatcher).bit_length()
        return wave + 1 if idle else wave

    def _next_id(self, text: str) -> str:
        """A task that is ready again repeats its notice, and a late receipt for the first must not drop the second."""
        count = self._counts[text] = self._counts.pop(text, 0) + 1
        if len(self._counts) > MAX_COUNTED_TEXTS:
            self._counts.popitem(last=False)
        return format(crc32(f"{count} {text}".encode()), "x")

    def take(self, now: int, *, is_idle: bool) -> list[str]:
        """Return the notices to act on now.

        The deferred ones are taken all together, so that a claim never passes over an older or more urgent task. A
        dispatcher that is not idle will query anyway, so it defers nothing and owes no receipt.
        """
        texts, self._urgent = self._urgent, []
        if is_idle and now < self.due_at:
            return texts
        taken, self._deferred = self._deferred, {}
        if is_idle:
            self._unanswered = dict([*self._unanswered.items(), *taken.items()][-MAX_RECEIPT_NOTICES:])
        return texts + [notice.text for notice in taken.values()]

    def take_unanswered(self, now: int) -> dict[str, str]:
        """Return the texts, by id, of the notices for which a receipt would still save others a query."""
        unanswered, self._unanswered = self._unanswered, {}
        return {id: notice.text for id, notice in unanswered.items() if now < notice.all_act_at}


def _max_delay_ns(text: str) -> int:
    stage = notices.stage_of(text)
    if stage == 0:
        return MAX_DELAY_NS.get(text.partition(" ")[0], 0)
    return MAX_SECOND_STAGE_DELAY_NS if stage == 1 else 0

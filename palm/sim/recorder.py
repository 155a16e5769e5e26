"""Converts events from servers, clients, the registry and injected faults into `History` entries."""

from __future__ import annotations

from itertools import repeat
from typing import Any, Callable

from palm.core.control import LiveReport, LiveResults
from palm.core.delivery.parts import Part
from palm.core.effect import Absorbed, Deliver, DeliverLive, Effect, Invoke, Moved, PublishRole, Send, Settled
from palm.core.event import BatchReceived, ControlReceived, Event, Finished, Offered
from palm.core.message import Direction, Failure, Header, JobId, Status
from palm.core.overload import decode_overloaded
from palm.core.store.replica import FUNCTION as COPY
from palm.core.store_data.protocol import FUNCTION as STORE
from palm.sim.history import OVERLOADED, Entry, EntryKind
from palm.sim.kernel import Clock
from palm.wire.failure import decode_failure
from palm.wire.metadata import without_moves

MAX_FAILURE_CHARACTERS = 300
_new = tuple.__new__
_HANDLING, _ANSWERED = EntryKind.HANDLING, EntryKind.ANSWERED  # looking up a member of an enum is slow
_STORE_FUNCTIONS = (STORE, COPY)
ENTRY_KIND_OF_STATUS = {
    Status.FAILED: EntryKind.FAILED,
    Status.CANCELLED: EntryKind.FAILED,
    Status.UNKNOWN_FATE: EntryKind.FAILED,
    Status.EXPIRED: EntryKind.EXPIRED,
    Status.DEAD_LETTERED: EntryKind.DEAD_LETTERED,
}


class Recorder:
    """Collects the history of events in one run.

    The `listeners` receive each new entry, which lets a scenario inject a fault in response to an event.
    """

    def __init__(self, clock: Clock) -> None:
        self.entries: list[Entry] = []
        self.listeners: list[Callable[[Entry], None]] = []
        self.jobs: dict[JobId, str] = {}
        """The name that the scenario gives to each job, by job id."""
        self.on_live_results: Callable[[int, int, int], None] | None = None
        """Receives a live stream's incarnation and job number, and how many more results have reached its client."""
        self._clock = clock

    def add(
        self,
        kind: EntryKind,
        job: str = "",
        sequence: int = -1,
        server: str = "",
        instance: str = "",
        attempt: int = 1,
        detail: str = "",
    ) -> None:
        # `Entry(...)` and `append`, inlined because this runs for every hop.
        entry = _new(Entry, (self._clock.now, kind, job, sequence, server, instance, attempt, detail))
        self.entries.append(entry)
        for listener in self.listeners.copy():
            listener(entry)

    def append(self, entry: Entry) -> None:
        """Add an `Entry` to the history, and pass it to the listeners, which may add or remove listeners."""
        self.entries.append(entry)
        for listener in self.listeners.copy():
            listener(entry)

    def name_of(self, job: JobId) -> str:
        return self.jobs.get(job, "")


class ServerInstrument:
    """Records the events of one server process in the history. Implements `palm.runtime.driver.Instrument`."""

    def __init__(self, recorder: Recorder, server: str, instance: str, incarnation: str) -> None:
        self._recorder = recorder
        self._server = server
        self._instance = instance
        self._peer = incarnation
        self._term = 0

    def begins(self, header: Header, sequence: int, attempt: int) -> None:
        self._add(_HANDLING, header, sequence, attempt)

    def marks(self, name: str, header: Header | None, sequence: int) -> None:
        job = "" if header is None else self._recorder.name_of(header.job)
        self._recorder.add(EntryKind.MARK, job, _recorded(sequence), self._server, self._instance, detail=name)

    def step(self, now: int, event: Event, effects: list[Effect]) -> None:
        if effects and _concerns_a_leader(event, effects):
            self._record_leadership(event, effects)
        for effect in effects:
            if type(effect) is not Send:
                continue
            batch = effect.batch
            direction = batch.header.direction
            if direction == Direction.FROM_WORKER if direction else _releases_outcomes(event):
                for sequence in batch.sequences:
                    self._add(_ANSWERED, batch.header, sequence, 1)
            elif not direction and type(event) is BatchReceived and not event.batch.header.direction:
                self._record_immediate_replies(effect)

    def _record_leadership(self, event: Event, effects: list[Effect]) -> None:
        """Add to the run's history any changes of leadership that occurred while the server's state machine handled one
        input event.
        """
        terms = {
            effect.batch.header.term: None
            for effect in effects
            if isinstance(effect, (Send, Invoke))
            and effect.batch.header.direction == Direction.TO_WORKER
            and (isinstance(effect, Send) or effect.invoke_id < 0)
        }
        if (
            isinstance(event, BatchReceived)
            and event.batch.header.direction == Direction.FROM_WORKER
            and _has_forwarded_results(effects)
        ):
            terms[event.batch.header.term] = None
        terms.update((term, None) for effect in effects if (term := self._primary_term(effect)))
        for term in terms:
            self._record_term(EntryKind.LED, term)
        if (
            isinstance(event, BatchReceived)
            and event.batch.header.direction == Direction.TO_WORKER
            and any(isinstance(effect, Invoke) for effect in effects)
        ):
            self._record_term(EntryKind.OBEYED, event.batch.header.term)
        for effect in effects:
            if isinstance(effect, PublishRole) and bool(effect.term) != bool(self._term):
                self._record_term(EntryKind.ELECTED if effect.term else EntryKind.DEPOSED, effect.term or self._term)
                self._term = effect.term

    def _primary_term(self, effect: Effect) -> int:
        """Return this instance's election term if the I/O request `effect` shows that the instance is acting as the
        primary of a key-value store.

        Two kinds of request identify a primary: sending writes to replicas, and replying to the store's clients. If the
        instance is not acting as a primary, the result is 0.
        """
        if not isinstance(effect, Send):
            return 0
        batch, header = effect.batch, effect.batch.header
        if header.is_result:
            return self._term if header.route[0].function == STORE and batch.statuses is None else 0
        return header.job.incarnation if header.route[0].function == COPY else 0

    def _record_term(self, kind: EntryKind, term: int) -> None:
        self._recorder.add(kind, server=self._server, instance=self._instance, detail=str(term))

    def _record_immediate_replies(self, effect: Send) -> None:
        """Record messages that were answered without running user code, because they were duplicates or were rejected.

        Messages that the server only forwarded are not recorded.
        """
        batch = effect.batch
        statuses = batch.statuses or [Status.OK] * len(batch)
        for sequence, status in zip(batch.sequences, statuses, strict=True):
            if status == Status.OK:
                self._add(EntryKind.REMEMBERED, batch.header, sequence, 1)
            elif status in (Status.BUSY, Status.AWAY):
                self._add(EntryKind.BUSY, batch.header, sequence, 1)

    def _add(self, kind: EntryKind, header: Header, sequence: int, attempt: int) -> None:
        recorder = self._recorder
        job = recorder.jobs.get(header.job) or recorder.name_of(header.job)
        recorder.add(kind, job, _recorded(sequence), self._server, self._instance, attempt, self._peer)


def _releases_outcomes(event: Event) -> bool:
    """Whether the event makes an instance send new outcomes. That of a live stream waits for its client's report."""
    return type(event) is Finished or (type(event) is ControlReceived and type(event.control) is LiveReport)


def _concerns_a_leader(event: Event, effects: list[Effect]) -> bool:
    """Return whether a state machine's input event, or the I/O requests that the event caused, may involve a server's
    elected leader.

    This quick test lets most events skip the slower search for leadership changes.
    """
    if type(event) is BatchReceived and event.batch.header.direction:
        return True
    for effect in effects:
        if type(effect) is Send or type(effect) is Invoke:
            header = effect.batch.header
            if header.direction or header.route[0].function in _STORE_FUNCTIONS:
                return True
        elif type(effect) is PublishRole:
            return True
    return False


def _has_forwarded_results(effects: list[Effect]) -> bool:
    """Return whether the leader forwarded a worker's results.

    An instance that is no longer the leader rejects the messages in its queue, and those rejections do not count as
    forwarded results.
    """
    sends = [effect.batch for effect in effects if isinstance(effect, Send) and not effect.batch.header.direction]
    return any(set(batch.statuses or [Status.OK]) - {Status.BUSY, Status.AWAY} for batch in sends)


class ClientInstrument:
    """Records the events of one client in the history. Implements `palm.runtime.driver.Instrument`.

    By default, this class does not record the delivery of results. Deliveries are normally recorded by the code that
    reads the results.
    """

    def __init__(self, recorder: Recorder) -> None:
        self.numbers: dict[int, str] = {}
        """The name that the scenario gives to each of the client's jobs, by job number."""
        self.notes_deliveries = False
        """Whether this object records the delivery of each result. Set this attribute to true unless deliveries are
        already recorded by the code that reads the results.
        """
        self._recorder = recorder
        self._accepted: dict[int, int] = {}

    def begins(self, header: Header, sequence: int, attempt: int) -> None:
        """Do nothing, because clients do not run server functions."""

    def marks(self, name: str, header: Header | None, sequence: int) -> None:
        """Do nothing, because only server functions call `self.mark`."""

    def step(self, now: int, event: Event, effects: list[Effect]) -> None:
        if type(event) is Offered:
            self._record_accepted(event)
        elif type(event) is ControlReceived and type(frame := event.control) is LiveResults:
            self._report_live_results(frame, effects)
        for effect in effects:
            if self.notes_deliveries and type(effect) is Deliver and effect.in_order and not effect.emitted:
                self._record_deliveries(effect)
            if type(effect) is Send and effect.batch.attempts is not None:
                job = self._recorder.name_of(effect.batch.header.job)
                attempts = without_moves(effect.batch).attempts or ()
                for sequence, attempt in zip(effect.batch.sequences, attempts, strict=False):
                    self._recorder.add(EntryKind.REDELIVERED, job, sequence, attempt=attempt)
            elif type(effect) is Moved:
                job = self.numbers.get(effect.number, "")
                self._recorder.add(EntryKind.MOVED, job, effect.sequence, detail=effect.source)
            elif type(effect) is Deliver and effect.statuses is not None and not effect.emitted:
                self._record_failures(effect)
            elif type(effect) is Absorbed:
                for sequence in range(effect.first, effect.first + effect.count):
                    self._recorder.add(EntryKind.ABSORBED, self.numbers.get(effect.number, ""), sequence)
            elif type(effect) is Settled:
                end = ENTRY_KIND_OF_STATUS.get(Status(effect.status), EntryKind.DELIVERED)
                job = self.numbers.get(effect.number, "")
                self._recorder.add(EntryKind.SETTLED, job, detail=f"{effect.count} {end.value}")

    def refused(self, server: str, reason: str) -> None:
        """Record that a server's key-value store answered one of this client's operations with an error."""
        self._recorder.add(EntryKind.REFUSED, server=server, detail=reason)

    def _report_live_results(self, frame: LiveResults, effects: list[Effect]) -> None:
        if self._recorder.on_live_results is not None:
            count = sum(len(effect.results) for effect in effects if type(effect) is DeliverLive)
            self._recorder.on_live_results(frame.incarnation, frame.number, count)

    def _record_accepted(self, event: Offered) -> None:
        first = self._accepted.get(event.number, 0)
        self._accepted[event.number] = first + len(event.payloads)
        job = self.numbers.get(event.number, "")
        for sequence in range(first, first + len(event.payloads)):
            self._recorder.add(EntryKind.SENT, job, sequence)

    def _record_deliveries(self, effect: Deliver) -> None:
        job = self.numbers.get(effect.number, "")
        for sequence, status in zip(effect.sequences, effect.statuses or repeat(Status.OK), strict=False):
            if status in (Status.OK, Status.MANY):
                self._recorder.add(EntryKind.DELIVERED, job, sequence)

    def _record_failures(self, effect: Deliver) -> None:
        assert effect.statuses is not None
        job = self.numbers.get(effect.number, "")
        for sequence, status, payload in zip(effect.sequences, effect.statuses, effect.payloads, strict=True):
            kind = ENTRY_KIND_OF_STATUS.get(Status(status))
            if kind is not None:
                detail = (
                    describe_failure(payload)
                    if status == Status.FAILED
                    else OVERLOADED
                    if decode_overloaded(payload)
                    else ""
                )
                self._recorder.add(kind, job, sequence, detail=detail)


def describe_failure(payload: Any) -> str:
    """Describe a failure on one line."""
    failure = payload if isinstance(payload, Failure) else decode_failure(payload)
    return " ".join(f"{failure.kind}: {failure.text}".split())[:MAX_FAILURE_CHARACTERS]


class _RecordedPart(int):
    """The `Entry.sequence` of a message part: the message's sequence number, but equal only to the same part."""

    part: Part

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _RecordedPart) and self.part == other.part

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self.part)


def _recorded(item: int) -> int:
    if not isinstance(item, Part):
        return item
    recorded = _RecordedPart(item.sequence)
    recorded.part = item
    return recorded

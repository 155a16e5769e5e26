"""The live streams of a server instance: sending their results, and ending them.

A stream is in one of these states. In each, the end of its job removes it.

    state       entered when                        left when
    running     its generator starts                the generator ends, or the instance cuts the stream
    finished    its generator has ended             the client has confirmed every result
    answered    the message's outcome is sent       the job ends; until then, the outcome is repeated
    stopped     a drain begins, with `drain=False`  the job ends; once every result is confirmed, the cut is repeated

The outcome is held back while a stream is finished, so it cannot overtake a result. A stopped stream ends with a cut
instead of an outcome, because its generator may be blocked, or may return normally when it sees the cancellation.

A running stream does not count as a long call, and a finished one frees its slot. Stopping a stream cancels its
generator.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from palm.core.control import LiveReport, LiveResults
from palm.core.effect import AllowResults, Effect, SendControl
from palm.core.event import Finished, LiveYielded
from palm.core.limits import STALLED_QUEUE_BYTES
from palm.core.live.reminders import Reminders
from palm.core.live.sender import LiveSender
from palm.core.message import JobId, Peer
from palm.core.server.completion import Completion
from palm.core.server.dedup_tables import DedupTables, table_key
from palm.core.server.in_flight import AcceptedBatch, InFlight

MAX_IN_TRANSIT_BYTES = STALLED_QUEUE_BYTES
"""The limit on the unconfirmed results of all of a client's streams. The transport may drop frames beyond it."""

REPORT_ABOVE_BYTES = MAX_IN_TRANSIT_BYTES // 4
"""A stream asks for a report after this much, and with every frame while the client's other streams have more than this
in transit, so that room is made in time.
"""


@dataclass(eq=False, slots=True)
class _Stream:
    sender: LiveSender
    invoke_id: int
    accepted: AcceptedBatch
    outcome: Finished | None = None
    is_answered: bool = False
    is_stopped: bool = False
    unreported_bytes: int = 0
    """The size of the results that were sent since the stream last asked for a report."""


@dataclass(eq=False, slots=True)
class _Client:
    """The streams of one client, which share its connection."""

    streams: dict[JobId, _Stream] = field(default_factory=dict)
    in_transit_bytes: int = 0
    turns: deque[_Stream] = field(default_factory=deque)
    """The streams that have unsent results. Each sends one frame in its turn."""


@dataclass(eq=False, repr=False)
class LiveStreams:
    """Sends the results of an instance's live generators. `ServerNode` passes it the events that concern them."""

    _tables: DedupTables
    _in_flight: InFlight
    _completion: Completion
    clients: dict[Peer, _Client] = field(default_factory=dict)
    """The clients that have streams here."""
    _reminders: Reminders[_Stream] = field(default_factory=Reminders)
    """The streams that await a report, or the end of their job."""

    @property
    def deadline(self) -> int | None:
        return self._reminders.deadline

    def on_yielded(self, event: LiveYielded, now: int) -> list[Effect]:
        stream = self._stream_for(event.invoke_id)
        if stream is None:
            return []
        client = self.clients[stream.sender.job.client]
        if event.results and not stream.sender.has_unsent:
            client.turns.append(stream)
        stream.sender.add(event.results)
        self._reminders.add(stream, now)
        if event.is_stopped:
            stream.is_stopped = True
            return self._request_confirmation(stream) + self._send(client)
        return self._send(client)

    def on_finished(self, event: Finished, now: int) -> list[Effect]:
        """Handle the outcome of a live stream's message, which is passed on once the client has all results."""
        job = self._in_flight[event.invoke_id].header.job
        stream = self._find(job)
        if stream is None:  # the generator did not start, or the job has ended
            return self._completion.on_finished(event, now)
        stream.outcome = event
        if stream.is_stopped:
            return []
        if stream.sender.is_confirmed:
            return self._answer(stream, now)
        return self._request_confirmation(stream)

    def on_report(self, peer: Peer, report: LiveReport, now: int) -> list[Effect]:
        job = JobId(peer, report.incarnation, report.number)
        stream = self._find(job)
        if stream is None:
            return [cut_notice(job)]
        client, sender = self.clients[peer], stream.sender
        in_transit_before, limits_before = sender.in_transit_bytes, (sender.max_results, sender.max_bytes)
        effects: list[Effect] = [SendControl(peer, frame) for frame in sender.on_report(report)]
        client.in_transit_bytes -= in_transit_before - sender.in_transit_bytes

        if stream.outcome is None and (sender.max_results, sender.max_bytes) != limits_before:
            effects.append(AllowResults(stream.invoke_id, sender.max_results, sender.max_bytes))
        if not sender.is_confirmed:
            self._reminders.restart(stream, now)
        elif stream.is_stopped:
            effects.append(cut_notice(job))  # the reminder stays, so that a lost notice leads to another report
        elif stream.outcome is None:
            self._reminders.remove(stream)
        elif not stream.is_answered:
            effects += self._answer(stream, now)
        return effects + self._send(client)

    def tick(self, now: int) -> list[Effect]:
        """Probe the streams that await a report, and repeat the outcomes of those that are answered."""
        effects: list[Effect] = []
        for stream in self._reminders.due(now):
            if stream.is_answered:
                effects += self._completion.answer_duplicates(stream.accepted.table, stream.accepted.batch, set(), now)
            else:
                effects.append(SendControl(stream.sender.job.client, stream.sender.probe()))
        return effects

    def unanswered(self) -> list[JobId]:
        """Return the jobs of the streams that are running, finished or stopped."""
        streams = (stream for client in self.clients.values() for stream in client.streams.values())
        return [stream.sender.job for stream in streams if not stream.is_answered]

    def forget(self, job: JobId, now: int) -> list[Effect]:
        """Remove the job's stream, if it has one. Call this after the job's deduplication table has been removed."""
        stream = self._find(job)
        if stream is None:
            return []
        client = self.clients[job.client]
        del client.streams[job]
        if not client.streams:
            del self.clients[job.client]
        if stream.sender.has_unsent:
            client.turns.remove(stream)
        client.in_transit_bytes -= stream.sender.in_transit_bytes
        self._reminders.remove(stream)
        effects = self._send(client)
        if stream.outcome is not None and not stream.is_answered:
            effects += self._completion.on_finished(stream.outcome, now)  # only frees its capacity
        return effects

    def _find(self, job: JobId) -> _Stream | None:
        client = self.clients.get(job.client)
        return None if client is None else client.streams.get(job)

    def _stream_for(self, invoke_id: int) -> _Stream | None:
        """Return the stream of a generator, which is created on first use, or None if its job has ended."""
        accepted = self._in_flight[invoke_id]
        job = accepted.header.job
        if self._tables.by_key.get(table_key(accepted.header)) is not accepted.table:
            return None
        stream = self._find(job)
        if stream is None:
            stream = _Stream(LiveSender(job, accepted.header.live_window_bytes), invoke_id, accepted)
            self._in_flight.live.add(invoke_id)
            self.clients.setdefault(job.client, _Client()).streams[job] = stream
        return stream

    def _send(self, client: _Client) -> list[Effect]:
        effects: list[Effect] = []
        while client.turns and client.in_transit_bytes < MAX_IN_TRANSIT_BYTES:
            stream = client.turns.popleft()
            sender = stream.sender
            in_transit_before = sender.in_transit_bytes
            frame = sender.send_next()
            size_bytes = sender.in_transit_bytes - in_transit_before
            client.in_transit_bytes += size_bytes
            stream.unreported_bytes += size_bytes
            others_bytes = client.in_transit_bytes - sender.in_transit_bytes
            is_ending = stream.is_stopped or stream.outcome is not None
            if is_ending or max(stream.unreported_bytes, others_bytes) > REPORT_ABOVE_BYTES:
                stream.unreported_bytes = 0
                frame = frame._replace(wants_report=True)
            effects.append(SendControl(sender.job.client, frame))
            if sender.has_unsent:
                client.turns.append(stream)
        return effects

    def _request_confirmation(self, stream: _Stream) -> list[Effect]:
        """Ask for a report on a stream that has all its results. If some are unsent, their frames will ask for it."""
        sender = stream.sender
        return [] if sender.has_unsent else [SendControl(sender.job.client, sender.probe())]

    def _answer(self, stream: _Stream, now: int) -> list[Effect]:
        assert stream.outcome is not None, "only a finished stream is answered"
        stream.is_answered = True
        self._reminders.restart(stream, now)
        return self._completion.on_finished(stream.outcome, now)


def cut_notice(job: JobId) -> SendControl:
    """Return the notice that this instance no longer has the job's stream."""
    return SendControl(job.client, LiveResults(job.incarnation, job.number, 0, (), is_cut=True))

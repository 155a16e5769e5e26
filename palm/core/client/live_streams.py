"""The live streams of a client: receiving their results, and noticing that an instance has lost one.

A stream begins here with the first frame from its instance, and ends with its message. In between, the client never
sends the message again, and does not ask for it either, so an idle stream costs nothing.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from typing import Callable

from palm.core.client.jobs import JobState
from palm.core.control import LiveResults
from palm.core.effect import DeliverLive, Effect, SendControl
from palm.core.event import LiveLimited, LiveRead
from palm.core.live.receiver import LiveReceiver
from palm.core.live.reminders import Reminders
from palm.core.message import Peer
from palm.core.peers.callers import FORGET_SILENT_CALLER_NS
from palm.core.peers.link import Link


@dataclass(eq=False, slots=True)
class _Stream:
    job: JobState
    link: Link
    receiver: LiveReceiver


@dataclass(eq=False, repr=False)
class LiveStreams:
    """Receives the results of live generators. `_end` ends a job's stream with an unknown outcome."""

    _jobs: dict[int, JobState]
    _end: Callable[[JobState, int], list[Effect]]
    _streams: dict[int, _Stream] = field(default_factory=dict)
    """By job number. A stream whose message has ended stays until `close`."""
    _streams_by_link: Counter[Link] = field(default_factory=Counter)
    _reminders: Reminders[_Stream] = field(default_factory=Reminders)
    """The streams that await a frame which shows that their latest report has arrived."""

    @property
    def deadline(self) -> int | None:
        return self._reminders.deadline

    def is_served_by(self, number: int, peer: Peer) -> bool:
        stream = self._streams.get(number)
        return stream is not None and stream.link.instance.peer == peer

    def on_frame(self, peer: Peer, frame: LiveResults, now: int) -> list[Effect]:
        stream = self._streams.get(frame.number) or self._begin(peer, frame.number, now)
        if stream is None or stream.link.instance.peer != peer:
            return []
        job, receiver = stream.job, stream.receiver
        if job.id.incarnation != frame.incarnation or not job.open_messages:
            return []
        if frame.is_cut:
            return self._end(job, now)
        job.progress_at = now
        effects: list[Effect] = [DeliverLive(frame.number, results) for results in receiver.on_frame(frame)]
        if receiver.is_confirmed:
            self._reminders.remove(stream)
        if frame.wants_report or receiver.has_gap:
            effects.append(SendControl(peer, receiver.report()))
        return effects

    def on_limited(self, event: LiveLimited) -> None:
        if (job := self._jobs.get(event.number)) is not None:
            job.header = replace(job.header, live_window_bytes=event.limit_bytes)

    def on_read(self, event: LiveRead, now: int) -> list[Effect]:
        stream = self._streams.get(event.number)
        if stream is None or not stream.job.open_messages:
            return []
        stream.receiver.on_read(event.count, event.size_bytes, event.limit_bytes)
        self._reminders.restart(stream, now)
        return [SendControl(stream.link.instance.peer, stream.receiver.report())]

    def on_responsive(self, peer: Peer, now: int) -> None:
        """Check the streams of an instance that responds again. It may have taken this client for dead."""
        for stream in self._streams.values():
            if stream.link.instance.peer == peer:
                self._reminders.add(stream, now)

    def tick(self, now: int) -> list[Effect]:
        """Repeat the reports that have not been answered."""
        effects: list[Effect] = []
        for stream in self._reminders.due(now):
            if stream.job.open_messages:
                effects.append(SendControl(stream.link.instance.peer, stream.receiver.report(wants_reply=True)))
            else:
                self._reminders.remove(stream)
        return effects

    def end_unreachable(self, now: int) -> list[Effect]:
        """End the streams of instances that are still registered, but have been silent for so long that they would have
        forgotten this client.
        """
        suspected = (link for link in self._streams_by_link if link.suspected)
        silent = {link for link in suspected if now - link.last_received_at > FORGET_SILENT_CALLER_NS}
        effects: list[Effect] = []
        for stream in list(self._streams.values()) if silent else ():
            if stream.link in silent and stream.job.open_messages:
                effects += self._end(stream.job, now)
        return effects

    def close(self, number: int) -> None:
        if (stream := self._streams.pop(number, None)) is not None:
            self._reminders.remove(stream)
            self._streams_by_link -= Counter([stream.link])

    def _begin(self, peer: Peer, number: int, now: int) -> _Stream | None:
        job = self._jobs.get(number)
        if job is None or not job.header.live:
            return None
        flight = job.open_messages.get(0)
        if flight is None or flight.link is None or flight.link.instance.peer != peer:
            return None
        job.has_live_begun = True
        job.timeouts.suspend(flight, now)
        self._streams_by_link[flight.link] += 1
        stream = self._streams[number] = _Stream(job, flight.link, LiveReceiver(job.id, job.header.live_window_bytes))
        return stream

"""Sends results to their client, and buffers them while the client is disconnected or not reading.

If the buffer is full, new results are dropped. Dropping a result is safe, because the client resends the message and
then gets the cached result from the deduplication table. At-most-once messages are never resent, so their answers are
always kept. The client's window bounds them.
"""

from __future__ import annotations

from collections import deque

from palm.core.effect import Effect, Send, SendControl
from palm.core.event import Bounced, NoticeDue, Yielded
from palm.core.limits import QUEUED_BYTES, STALLED_QUEUE_BYTES
from palm.core.message import Batch, JobId, Peer
from palm.core.peers.callers import Callers
from palm.core.server.outbox import buffered_bytes

PAUSE_THRESHOLD_BYTES = STALLED_QUEUE_BYTES // 2
"""An instance stops running a client's messages while more than this many bytes of results are buffered for that
client. When the buffer reaches this limit, at least twice as many bytes again are already in transit to the client.
"""

MAX_HELD_NOTICES = 64
"""The limit on the notices for clients that have yet to connect. They serve only warnings, so the oldest is dropped."""


class Replies:
    """Sends results to clients, and buffers the results that cannot be sent. The buffer holds at most `limit` results
    in total, and at most `QUEUED_BYTES` for each client.
    """

    def __init__(self, callers: Callers, limit: int) -> None:
        self.count = 0
        """The number of buffered results."""
        self._callers = callers
        self._limit = limit
        self._buffered: dict[Peer, list[Batch]] = {}
        self._bytes: dict[Peer, int] = {}
        self._notices: deque[NoticeDue] = deque(maxlen=MAX_HELD_NOTICES)
        self._not_reading: set[Peer] = set()
        """The connected clients that have stopped reading results. Sending to a client that has stopped reading resumes
        at the client's next heartbeat.
        """

    def send(self, batch: Batch, now: int) -> list[Effect]:
        client = batch.header.job.client
        if self.is_reading(client):
            return [Send(client, batch)]
        self._buffer(client, batch, now)
        return []

    def send_early(self, event: Yielded) -> list[Effect]:
        """Send the results that a running function has yielded so far. Streamed results are dropped rather than
        buffered if the client is not reading, because `RepeatPreviews` and the final reply send them again.
        """
        return [SendControl(event.client, event.results)] if self.is_reading(event.client) else []

    def send_notice(self, event: NoticeDue) -> list[Effect]:
        """Send a notice, or hold it. A client connects to a later stage only after that has got its first messages."""
        if self.is_reading(event.client):
            return [SendControl(event.client, event.notice)]
        self._notices.append(event)
        return []

    def is_reading(self, client: Peer) -> bool:
        return client in self._callers and client not in self._not_reading

    def _buffer(self, client: Peer, batch: Batch, now: int) -> None:
        self._callers.record_client(client, now)
        held_bytes = self._bytes.get(client, 0) + buffered_bytes(batch)
        has_room = self.count + len(batch) <= self._limit and held_bytes <= QUEUED_BYTES
        if has_room or batch.header.at_most_once:
            self._buffered.setdefault(client, []).append(batch)
            self._bytes[client] = held_bytes
            self.count += len(batch)

    def on_bounced(self, event: Bounced, now: int) -> None:
        """Buffer results that could not be sent, until their client reconnects or resumes reading."""
        if event.reason == "full" and event.peer in self._callers:
            self._not_reading.add(event.peer)
        else:
            self._callers.on_disconnected(event.peer, now)
        self._buffer(event.peer, event.batch, now)

    def resume(self, client: Peer, now: int) -> list[Effect]:
        """Send the held notices and the buffered results to a client that has connected, or reads again."""
        effects: list[Effect] = []
        for held in [held for held in self._notices if held.client == client]:
            self._notices.remove(held)
            effects.append(SendControl(client, held.notice))
        return effects + [effect for batch in self.pop_buffered(client) for effect in self.send(batch, now)]

    def tick(self, now: int) -> None:
        for client in [client for client in self._not_reading if self._callers.has_missed_heartbeat(client, now)]:
            self._callers.on_disconnected(client, now)

    def is_backlogged(self, client: Peer) -> bool:
        """Whether so many results are buffered for the client that the instance should stop running the client's
        messages.
        """
        return self._bytes.get(client, 0) > PAUSE_THRESHOLD_BYTES

    def may_exit(self, now: int) -> bool:
        """Whether the instance may exit without sending its buffered results. Exiting is allowed if every buffered
        result is for a disconnected client and can be recomputed.
        """
        return all(
            self._callers.is_disconnected(client, now) and not batch.header.at_most_once
            for client, batches in self._buffered.items()
            for batch in batches
        )

    def pop_buffered(self, client: Peer) -> list[Batch]:
        """Remove and return the client's buffered results."""
        self._not_reading.discard(client)
        self._bytes.pop(client, None)
        batches = self._buffered.pop(client, [])
        self.count -= sum(map(len, batches))
        return batches

    def forget(self, job: JobId) -> None:
        batches = self._buffered.get(job.client)
        if batches:
            other_batches = self._buffered[job.client] = [batch for batch in batches if batch.header.job != job]
            self.count -= sum(map(len, batches)) - sum(map(len, other_batches))
            self._bytes[job.client] = sum(map(buffered_bytes, other_batches))

"""The units in which a leader hands out messages, and the queue in which they wait for a worker.

Each flow has a queue of its own, so that a worker that has no room for one can take the next. This module knows
nothing about workers.
"""

from __future__ import annotations

from collections import deque
from typing import Collection, Iterator, Sequence

from palm.core.message import Batch, Payload, Peer, TaskKind
from palm.core.scheduling.fair_queue import FairQueue

GOES_ON = (TaskKind.PART, TaskKind.GATHER)
"""Tasks that continue a message that an earlier task has started."""


class WorkUnit:
    """Messages of one ticket that are queued or assigned together. `worker` is None while they are queued."""

    __slots__ = (
        "ticket",
        "header",
        "flow",
        "watermark",
        "sequences",
        "payloads",
        "attempts",
        "expires",
        "worker",
        "left",
        "since",
        "wanted",
        "deaths",
        "place",
        "tries",
        "avoid",
    )

    def __init__(self, ticket: int, batch: Batch, expires: int | None) -> None:
        self.ticket = ticket
        self.header = batch.header
        self.flow = batch.header.flow
        self.watermark = batch.watermark
        self.sequences: Sequence[int] = batch.sequences
        self.payloads: Sequence[Payload] = batch.payloads
        self.attempts: Sequence[int] | None = batch.attempts
        self.expires = expires
        self.worker: Peer | None = None
        self.left = len(batch)
        """The number of its messages that have not ended."""
        self.since = 0
        """When it was assigned to the worker."""
        self.wanted = True
        """False once the messages are cancelled. They then only count against their worker's window."""
        self.deaths = 0
        """The highest number of worker deaths recorded for any of its messages."""
        self.place = 0
        """Its position in the backlog. Lower numbers come first."""
        self.tries = batch.tries
        """How often the function has raised for its messages."""
        self.avoid: Peer | None = None
        """The worker on which it last raised. The retry goes to another one if there is any."""

    def split(self, indices: Sequence[int]) -> WorkUnit:
        """Remove the messages at these indices, and return them as a new unit."""
        piece = self.part(indices)
        kept = sorted(set(range(len(self.sequences))).difference(indices))
        self.sequences = [self.sequences[i] for i in kept]
        self.payloads = [self.payloads[i] for i in kept]
        self.attempts = None if self.attempts is None else [self.attempts[i] for i in kept]
        self.left -= len(indices)
        return piece

    def part(self, indices: Sequence[int]) -> WorkUnit:
        """Return a copy of the messages at these indices as a new, unassigned unit."""
        piece = WorkUnit.__new__(WorkUnit)
        piece.ticket, piece.header, piece.flow, piece.watermark = self.ticket, self.header, self.flow, self.watermark
        piece.sequences = [self.sequences[i] for i in indices]
        piece.payloads = [self.payloads[i] for i in indices]
        piece.attempts = None if self.attempts is None else [self.attempts[i] for i in indices]
        piece.expires, piece.worker, piece.left, piece.since = self.expires, None, len(indices), 0
        piece.wanted, piece.deaths, piece.place = True, self.deaths, self.place
        piece.tries, piece.avoid = self.tries, self.avoid
        return piece

    def batch(self, now: int) -> Batch:
        """Return the batch to send to the worker, with the client's header."""
        return Batch(
            self.header,
            self.watermark,
            list(self.sequences),
            list(self.payloads),
            None if self.expires is None else max(0, self.expires - now),
            None if self.attempts is None else list(self.attempts),
            tries=self.tries,
        )


class Backlog:
    """The pieces that wait for a worker, in a fair queue for each flow.

    Urgent flows come first. Tasks that continue a message come before those that begin one, so that few messages are
    open at a time.
    """

    def __init__(self) -> None:
        self.count = 0
        """The number of messages in all queues."""
        self.counts: dict[int, int] = {}
        """The number of messages in each flow that has any."""
        self._queues: dict[int, FairQueue[WorkUnit]] = {}
        self._first = self._last = 0
        """The lowest and highest positions used so far."""

    def __iter__(self) -> Iterator[WorkUnit]:
        return (piece for queue in self._queues.values() for piece in queue)

    def append(self, piece: WorkUnit) -> None:
        self._last += 1
        piece.place = self._last
        self._line(piece).append(piece)

    def appendleft(self, piece: WorkUnit) -> None:
        self._first -= 1
        piece.place = self._first
        self._line(piece).appendleft(piece)

    def put_back(self, rest: WorkUnit) -> None:
        """Put back the remainder of a unit that was split. It keeps its position."""
        self._line(rest).appendleft(rest)

    def _line(self, piece: WorkUnit) -> deque[WorkUnit]:
        """Count a piece that is being added, and return the line for it."""
        self.count += piece.left
        self.counts[piece.flow] = self.counts.get(piece.flow, 0) + piece.left
        if piece.flow not in self._queues:
            self._queues[piece.flow] = FairQueue()
        return self._queues[piece.flow].line(piece.header)

    def heads(self) -> list[WorkUnit]:
        """Return the next piece of each flow, in the order in which the flows are served."""
        lines = (queue.first() for queue in self._queues.values())
        return sorted((line[0] for line in lines if line is not None), key=_turn)

    def head(self, but: Collection[int] = ()) -> WorkUnit | None:
        """Return the next piece of all flows except these."""
        return next((piece for piece in self.heads() if piece.flow not in but), None)

    def popleft(self, flow: int, taken: int = 1) -> WorkUnit:
        """Remove the next piece of the flow. Its job has used a turn of `taken` messages."""
        queue = self._queues[flow]
        line = queue.first()
        assert line is not None, "empty queues are deleted"
        piece = line.popleft()
        queue.served(piece.header, taken)
        self.count -= piece.left
        self.counts[flow] -= piece.left
        if not self.counts[flow]:
            del self.counts[flow], self._queues[flow]
        return piece

    def remove(self, pieces: Collection[WorkUnit]) -> None:
        for flow, queue in list(self._queues.items()):
            queue.remove(pieces.__contains__)
            self.counts[flow] = sum(piece.left for piece in queue)
            if not self.counts[flow]:
                del self.counts[flow], self._queues[flow]
        self.count = sum(self.counts.values())


def _turn(piece: WorkUnit) -> tuple[int, bool, int]:
    return -piece.header.urgency, piece.header.task not in GOES_ON, piece.place

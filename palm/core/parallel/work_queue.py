"""The units in which a leader hands out messages, and the queue in which they wait for a worker.

Each function has a queue of its own, so that a worker that may have no more of one function can take the next one. This
file knows no workers.
"""

from __future__ import annotations

from collections import deque
from typing import Collection, Iterator, Sequence

from palm.core.message import Batch, Payload, Peer, TaskKind
from palm.core.route import Stage

GOES_ON = (TaskKind.PART, TaskKind.GATHER)
"""Tasks that continue a message. Another task has begun it."""


QueueKey = tuple[Stage, int]
"""What is run: the stage, and which task of it."""


class WorkUnit:
    """Consecutive messages of one admission (`ticket`). `worker` has them; None while they wait."""

    __slots__ = (
        "ticket",
        "header",
        "kind",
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
    )

    def __init__(self, ticket: int, batch: Batch, expires: int | None) -> None:
        self.ticket = ticket
        self.header = batch.header
        self.kind: QueueKey = (batch.header.target, batch.header.task)
        """Pieces of one kind wait in one queue."""
        self.watermark = batch.watermark
        self.sequences: Sequence[int] = batch.sequences
        self.payloads: Sequence[Payload] = batch.payloads
        self.attempts: Sequence[int] | None = batch.attempts
        self.expires = expires
        self.worker: Peer | None = None
        self.left = len(batch)
        """Its messages that have not ended."""
        self.since = 0
        """When the worker got it."""
        self.wanted = True
        """False where nobody waits for the messages any more. They only count as work of their worker then."""
        self.deaths = 0
        """The most workers that died with one of its messages."""
        self.place = 0
        """Its place in the backlog. Lower numbers come first."""

    def split(self, indices: Sequence[int]) -> WorkUnit:
        """Take these messages out, as a piece of their own."""
        piece = self.part(indices)
        kept = sorted(set(range(len(self.sequences))).difference(indices))
        self.sequences = [self.sequences[i] for i in kept]
        self.payloads = [self.payloads[i] for i in kept]
        self.attempts = None if self.attempts is None else [self.attempts[i] for i in kept]
        self.left -= len(indices)
        return piece

    def part(self, indices: Sequence[int]) -> WorkUnit:
        """These messages as a new piece, which no worker has."""
        piece = WorkUnit.__new__(WorkUnit)
        piece.ticket, piece.header, piece.kind, piece.watermark = self.ticket, self.header, self.kind, self.watermark
        piece.sequences = [self.sequences[i] for i in indices]
        piece.payloads = [self.payloads[i] for i in indices]
        piece.attempts = None if self.attempts is None else [self.attempts[i] for i in indices]
        piece.expires, piece.worker, piece.left, piece.since = self.expires, None, len(indices), 0
        piece.wanted, piece.deaths, piece.place = True, self.deaths, self.place
        return piece

    def batch(self, now: int) -> Batch:
        """The batch that is sent to the worker, under the client's header."""
        return Batch(
            self.header,
            self.watermark,
            list(self.sequences),
            list(self.payloads),
            None if self.expires is None else max(0, self.expires - now),
            None if self.attempts is None else list(self.attempts),
        )


class Backlog:
    """Pieces that wait for a worker, in a queue for each kind. Tasks that continue a message come before those that
    begin one, so that few messages are open at one time."""

    def __init__(self) -> None:
        self.count = 0
        """Messages in all queues."""
        self._lines: dict[QueueKey, deque[WorkUnit]] = {}
        """The queue of each kind, in the order of `place`."""
        self._first = self._last = 0
        """The lowest and the highest place so far."""

    def __iter__(self) -> Iterator[WorkUnit]:
        return (piece for line in self._lines.values() for piece in line)

    def append(self, piece: WorkUnit) -> None:
        self._last += 1
        piece.place = self._last
        self._lines.setdefault(piece.kind, deque()).append(piece)
        self.count += piece.left

    def appendleft(self, piece: WorkUnit) -> None:
        self._first -= 1
        piece.place = self._first
        self._lines.setdefault(piece.kind, deque()).appendleft(piece)
        self.count += piece.left

    def head(self, but: Collection[QueueKey] = ()) -> WorkUnit | None:
        """The first piece of all kinds but these."""
        heads = [line[0] for kind, line in self._lines.items() if kind not in but]
        return min(heads, key=_turn, default=None)

    def popleft(self, kind: QueueKey) -> WorkUnit:
        """Take the first piece of that kind."""
        line = self._lines[kind]
        piece = line.popleft()
        if not line:
            del self._lines[kind]
        self.count -= piece.left
        return piece

    def put_back(self, rest: WorkUnit) -> None:
        """Put back the rest of a piece that was taken. It keeps its place."""
        self._lines.setdefault(rest.kind, deque()).appendleft(rest)
        self.count += rest.left

    def remove(self, pieces: Collection[WorkUnit]) -> None:
        for kind, line in list(self._lines.items()):
            kept = deque(piece for piece in line if piece not in pieces)
            if kept:
                self._lines[kind] = kept
            else:
                del self._lines[kind]
        self.count = sum(piece.left for piece in self)


def _turn(piece: WorkUnit) -> tuple[bool, int]:
    return piece.header.task not in GOES_ON, piece.place

"""What a leader knows of a worker: the messages that it has, and how many more of each function it may get."""

from __future__ import annotations

from dataclasses import dataclass, field

from palm.core.parallel.work_queue import QueueKey, WorkUnit


@dataclass(slots=True)
class WorkerWindow:
    """How many messages of one kind a worker has, and may have."""

    most: int
    has: int = 0


@dataclass(slots=True)
class Worker:
    """A worker may have `credit` messages. While it is `paused`, as it may be gone, it keeps its messages and gets no
    new ones."""

    credit: int = 0
    first: int = 0
    """The first credit that it asked for. It gets no more of a function that it has not run yet."""
    has: int = 0
    """The messages that it has: the sum of `left` over `pieces`, and of `has` over `windows`."""
    windows: dict[QueueKey, WorkerWindow] = field(default_factory=dict)
    paused: bool = False
    takes_suspects: bool = True
    """False for a leader that may still get workers."""
    given_at: int = 0
    """When it last got messages."""
    pieces: dict[WorkUnit, None] = field(default_factory=dict)

    def wants(self, credit: int) -> None:
        self.credit = credit
        self.first = self.first or credit
        for window in self.windows.values():
            if window.has:  # it speaks of what it runs
                window.most = max(self.first, min(window.most, credit))

    def room(self, kind: QueueKey) -> int:
        """How many more messages of that kind it may get. 0 until half of the window is free, so that messages travel
        together."""
        window = self.windows.get(kind)
        if window is None:
            window = self.windows[kind] = WorkerWindow(self.first)
        return window.most - window.has if 2 * window.has <= window.most else 0

    def is_calm(self, since: int) -> bool:
        """Whether it has no messages, or got none after `since`."""
        return not self.has or self.given_at <= since

    def took(self, piece: WorkUnit, now: int) -> None:
        self.given_at = now
        self.has += piece.left
        window = self.windows.get(piece.kind)
        if window is None:
            window = self.windows[piece.kind] = WorkerWindow(self.first)
        window.has += piece.left
        self.pieces[piece] = None

    def removed(self, kind: QueueKey, count: int) -> None:
        """`count` messages of that kind are no longer with it."""
        self.has -= count
        self.windows[kind].has -= count

    def ran(self, kind: QueueKey, count: int) -> None:
        self.removed(kind, count)
        window = self.windows[kind]
        window.most = min(window.most + count, max(self.credit, self.first))

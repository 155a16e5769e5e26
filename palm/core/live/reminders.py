"""Decides when one end of a live stream asks again for an answer that it lacks."""

from __future__ import annotations

from typing import Generic, Hashable, TypeVar

Stream = TypeVar("Stream", bound=Hashable)

INTERVAL_NS = 200_000_000

MAX_PER_INTERVAL = 64
"""Further streams wait for their turn. Otherwise a peer that is merely slow would get thousands of frames to answer."""


class Reminders(Generic[Stream]):
    """The streams that await an answer. They share one timer, and there is none while every stream has its answer."""

    def __init__(self) -> None:
        self.deadline: int | None = None
        self._waiting_since: dict[Stream, int] = {}
        """When each stream was added or last reminded, oldest first."""

    def add(self, stream: Stream, now: int) -> None:
        """Start waiting for an answer, unless the stream already does."""
        self._waiting_since.setdefault(stream, now)
        if self.deadline is None:
            self.deadline = now + INTERVAL_NS

    def restart(self, stream: Stream, now: int) -> None:
        self.remove(stream)
        self.add(stream, now)

    def remove(self, stream: Stream) -> None:
        self._waiting_since.pop(stream, None)

    def due(self, now: int) -> list[Stream]:
        """Return the streams that have waited for a whole interval, which then start to wait again."""
        if self.deadline is None or now < self.deadline:
            return []
        self.deadline = now + INTERVAL_NS if self._waiting_since else None
        overdue = [stream for stream, since in self._waiting_since.items() if now - since >= INTERVAL_NS]
        for stream in overdue[:MAX_PER_INTERVAL]:
            self.restart(stream, now)
        return overdue[:MAX_PER_INTERVAL]

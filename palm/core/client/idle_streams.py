"""Keeps a client's timer events from visiting its live streams.

A timer event visits every job, and each new job causes one. A gateway has thousands of streams that stay open for
hours, so opening one more would cost in proportion to all of them. But a stream that has begun sends nothing again, and
reads no input. It can be left out until its deadline, or until an event that may end it.
"""

from __future__ import annotations

from itertools import filterfalse

from palm.core.client.jobs import JobState
from palm.core.node import earliest
from palm.core.route import Route


class IdleStreams:
    """The live streams among `jobs` for which a timer event has nothing to do."""

    def __init__(self, jobs: dict[int, JobState]) -> None:
        self.deadline: int | None = None
        """When the first of them needs a timer event. This may be too early, but is never too late."""
        self._jobs = jobs
        self._due_at: dict[int, int] = {}
        self._by_route: dict[Route, dict[int, JobState]] = {}

    def numbers(self) -> tuple[int, ...]:
        return tuple(self._due_at)

    def other_jobs(self) -> list[JobState]:
        return [self._jobs[number] for number in filterfalse(self._due_at.__contains__, self._jobs)]

    def one_per_route(self) -> list[JobState]:
        """Return streams that need the same connections as all of them together."""
        return [next(reversed(streams.values())) for streams in self._by_route.values()]

    def add(self, job: JobState) -> None:
        """Leave out a live stream that has begun. A timer event must just have visited it."""
        due_at = job.next_timer_at()
        if due_at is None or not job.open_messages:
            return
        self._due_at[job.id.number] = due_at
        self._by_route.setdefault(job.route, {})[job.id.number] = job
        self.deadline = earliest((self.deadline, due_at))

    def remove(self, number: int) -> None:
        if self._due_at.pop(number, None) is None:
            return
        route = self._jobs[number].route
        del self._by_route[route][number]
        if not self._by_route[route]:
            del self._by_route[route]

    def remove_due(self, now: int) -> None:
        if self.deadline is None or now < self.deadline:
            return
        for number in [number for number, due_at in self._due_at.items() if due_at <= now]:
            self.remove(number)
        self.deadline = min(self._due_at.values(), default=None)

    def clear(self) -> None:
        self.deadline = None
        self._due_at.clear()
        self._by_route.clear()

"""Warns when a job's default window leaves slots of its function idle.

The window does not grow for slow messages, because it also limits the load on the services that a function calls.
"""

from __future__ import annotations

from palm.core.client.jobs import JobState
from palm.core.client.window import Unset
from palm.core.effect import Effect, LogWarning
from palm.core.peers.pool import LinkPool
from palm.core.route import Route, Stage

WARN_AFTER_NS = 2_000_000_000

STILL_FULL = 0.9
"""A full window still counts as full down to this share, because it takes a moment to replace answered messages."""


class WindowWarning:
    """Watches a client's jobs, and warns once for each route."""

    def __init__(self, pool: LinkPool) -> None:
        self._pool = pool
        self._warned: set[Route] = set()

    def check(self, job: JobState, now: int) -> list[Effect]:
        """Sample the job's window, and return the warning if it is due. Call this method at every heartbeat."""
        window = job.window
        if not _is_full(job) or job.full_route in self._warned:
            window.full_since = None
            return []
        if window.full_since is None:
            window.full_since = now
        if now - window.full_since < WARN_AFTER_NS:
            return []
        window.full_since = now  # counting the slots visits every instance
        for stage in job.route:
            slots = self._slots(stage)
            if slots > window.size and self._holds_most(stage, job):
                self._warned.add(job.full_route)
                text = (
                    f"{stage} can run {slots:,} messages at once, but a job's default window allows only "
                    f"{window.size:,}. To use all slots, pass Client(window={slots}) or more, if the services that the "
                    "function calls can take that load. Any explicit Client(window=...) turns this warning off."
                )
                return [LogWarning(text)]
        return []

    def _slots(self, stage: Stage) -> int:
        capacities = [
            link.instance.capacity_for(stage.function)
            for link in self._pool.links.for_server(stage.server).values()
            if link.is_responding and not link.draining and link.instance.role != "leader"
        ]
        # A job uses only one instance of a sink.
        return min(capacities, default=0) if self._pool.is_sink(stage.server) else sum(capacities)

    def _holds_most(self, stage: Stage, job: JobState) -> bool:
        """Whether the job waits for this stage. A larger window would only lengthen the queue at another one."""
        if len(job.route) == 1:
            return True
        links = self._pool.links.for_server(stage.server).values()
        return 2 * sum(link.pong.in_flight for link in links if link.pong is not None) >= job.window.size


def _is_full(job: JobState) -> bool:
    """Whether unanswered messages fill a default window that has not grown, and keep the job from reading its input."""
    window = job.window
    if not isinstance(job.spec.window, Unset) or window.size > window.limit:
        return False
    if job.source_ended or job.parent is not None:
        return False
    return job.open_messages.count >= window.size * (1 if window.full_since is None else STILL_FULL)

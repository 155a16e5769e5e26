"""Keeps a client connected to the instances that its jobs need.

A client sends only to the first stage, but results, and reports of lost messages, can come from any instance on the
route. Those instances cannot connect to the client. So an instance that passes messages on refers the client to their
recipient (see `palm.core.server.referrals`), and the client connects to it.
"""

from __future__ import annotations

from typing import Callable, Collection, NamedTuple

from palm.core.client.jobs import JobState
from palm.core.message import Instance
from palm.core.peers.pool import LinkPool


class _Mark(NamedTuple):
    """A job's state at a heartbeat: it had `sent` messages at the time `at`."""

    sent: int
    at: int
    ended_before: int
    """All messages that are older than this time have ended."""


class Connections:
    """Tells `pool` which servers a client's jobs are using."""

    def __init__(self, pool: LinkPool) -> None:
        self._pool = pool
        self._marks: dict[int, _Mark] = {}
        self._outdated: set[str] = set()
        """The servers that have had an instance of release 0.2.0 or earlier, which sends no referrals."""

    def on_instance(self, instance: Instance, jobs: Collection[JobState], now: int) -> None:
        if instance.slots is None and instance.server not in self._outdated:
            self._outdated.add(instance.server)
            for job in jobs:
                if job.open_messages:
                    self.keep_route(job, now)
        self._pool.add(instance, now)

    def keep_route(self, job: JobState, now: int) -> None:
        """Record that the job is about to use the servers on its route."""
        is_unreferred = False
        for stage in job.route:
            is_outdated = stage.server in self._outdated
            has_unknown_workers = is_outdated and self._pool.links.has_workers(stage.server)
            self._pool.keep(stage.server, now, all_instances=is_unreferred or has_unknown_workers)
            is_unreferred |= is_outdated

    def tick(self, jobs: Collection[JobState], waits_for: Callable[[Instance], bool], now: int) -> None:
        """Keep the connections that the open `jobs` need, and close the others."""
        links = self._pool.links
        self._outdated = {
            name for name in self._outdated if any(link.instance.slots is None for link in links.of(name).values())
        }
        marks, self._marks = self._marks, {}
        ended_before: dict[str, int] = {}
        for job in jobs:
            mark = marks.get(job.id.number) or _Mark(0, job.opened_at, job.opened_at)
            if job.open_messages or job.sent > mark.sent:
                self.keep_route(job, now)
            if job.watermark >= mark.sent:
                mark = _Mark(job.sent, now, mark.at)
            self._marks[job.id.number] = mark
            for stage in job.route if job.open_messages and len(job.route) > 1 else ():
                ended_before[stage.server] = min(mark.ended_before, ended_before.get(stage.server, now))
        self._pool.tick(now, waits_for, ended_before)

"""The client's part in the graceful stop of an instance, whose cached results leave with it.

A message is always resent to the first stage of its route, and only the cached results keep the stages that it has
passed from running again. So the client asks a draining instance to stay for the jobs that resend in normal operation,
and makes sure that a message is lost before it resends one whose cached results may have left.
"""

from __future__ import annotations

from typing import Iterable

from palm.core.client.jobs import JobState
from palm.core.message import Peer, Ping
from palm.core.peers.link import Link
from palm.core.peers.pool import LinkPool

REPLACEMENT_WAIT_NS = 1_000_000_000
"""How long a draining instance stays for a job that lacks a server. Its replacement may be waiting for it to exit."""


class Drains:
    """Tracks the instances that are draining, or have exited gracefully."""

    def __init__(self, pool: LinkPool) -> None:
        self._pool = pool
        self._links = pool.links
        self._noticed_at: dict[Peer, int] = {}
        """When each draining instance sent its first notice."""
        self._exited_at: dict[str, int] = {}
        """For each server, when an instance last exited gracefully."""

    def acknowledge(self, link: Link, notice: int, jobs: Iterable[JobState], now: int) -> Ping:
        """Return the reply to a drain notice. It lists the jobs for which the instance should stay."""
        server = link.instance.server
        is_recent = now - self._noticed_at.setdefault(link.instance.peer, now) < REPLACEMENT_WAIT_NS
        numbers, watermarks = [], []
        for job in jobs:
            is_affected = job.open_messages and any(stage.server == server for stage in job.route)
            if is_affected and self._resends_normally(job) and (is_recent or self._has_all_servers(job)):
                numbers.append(job.id.number)
                watermarks.append(job.watermark)
        return Ping(0, open_jobs=tuple(numbers), watermark=tuple(watermarks), drain_notice=notice)

    def on_instance_down(self, link: Link, now: int) -> None:
        self._noticed_at.pop(link.instance.peer, None)
        if link.draining:
            self._exited_at[link.instance.server] = now

    def last_drain_at(self, job: JobState, now: int) -> int:
        """Return when an instance on the job's route was last draining, or -1 if none has been."""
        if any(link for name, _ in job.route for link in self._links.for_server(name).values() if link.draining):
            return now
        return max(self._exited_at.get(name, -1) for name, _ in job.route)

    def _resends_normally(self, job: JobState) -> bool:
        """Whether a later stage may reject the job's messages to the client, instead of to the stage before it.

        Sinks and leaders do, and so does any stage for the parts of an at-most-once message.
        """
        if len(job.route) == 1:
            return False
        return job.at_most_once or any(
            self._pool.is_sink(server) or self._links.has_workers(server) for server, _ in job.route
        )

    def _has_all_servers(self, job: JobState) -> bool:
        return all(any(not link.draining for link in self._links.for_server(name).values()) for name, _ in job.route)

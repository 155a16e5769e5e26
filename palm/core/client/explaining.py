"""Describes what a job is waiting for, for `palm why` and for timeout errors."""

from __future__ import annotations

from typing import Callable

from palm.core.client.jobs import JobState
from palm.core.message import Peer
from palm.core.peers.links import Links

MAX_INSTANCES_DESCRIBED = 3
"""The maximum number of instances of one server that a description of a waiting job lists. Unhealthy instances are
listed first.
"""


def missing(job: JobState, links: Links) -> list[str]:
    """Return the servers on the job's route that have no live instance, without duplicates."""
    return list(dict.fromkeys(stage.server for stage in job.whole_route if not links.of(stage.server)))


def explain(job: JobState, links: Links, now: int, is_up: Callable[[Peer], bool], *, counts: bool = True) -> str:
    """Return a description of what the job is waiting for.

    `is_up(peer)` must return whether the peer's process still answers ZeroMQ heartbeats. If `counts` is true, the
    description includes the number of messages in flight.
    """
    absent = missing(job, links)
    if absent:
        return f"no live instance of {', '.join(absent)}"
    waits_for_input = 0 if job.phase is None or job.phase.rounds or job.phase.origins else job.phase.absorbed
    if job.in_flight == waits_for_input and not job.source_ended:
        return "its source has not produced the next message"
    if not job.open_messages and job.usage.untaken:
        return f"{job.usage.untaken} results are ready, but the caller is not reading them"
    in_flight = [f"{len(job.open_messages)} of {job.sent} messages in flight"] if counts else []
    again = [f"{job.counts.retries} sent again"] if job.counts.retries else []
    parts = [", ".join(in_flight + again)] if in_flight or again else []
    if job.phase is not None:
        parts.append(f"{job.phase.absorbed} in {job.phase.reduction.held} partial results or in later stages")
    have_some = {flight.link for flight in job.timeouts.flights()}
    for server in dict.fromkeys(stage.server for stage in job.whole_route):
        there = links.of(server).values()
        # For a later stage, the client does not know which instances hold the messages.
        concerned = [link for link in there if link in have_some or not link.answers] or there
        of_server = sorted(concerned, key=lambda link: (link.answers, not link.is_busy, not link.is_open))
        described = [
            link.describe(now, is_up=is_up(link.instance.peer)) for link in of_server[:MAX_INSTANCES_DESCRIBED]
        ]
        parts += [f"{server}: {text}" for text in described]
        if len(of_server) > MAX_INSTANCES_DESCRIBED:
            parts.append(f"{server} has {len(of_server) - MAX_INSTANCES_DESCRIBED} more instances")
    return "; ".join(parts)

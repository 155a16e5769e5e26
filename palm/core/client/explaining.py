"""Describes what a job is waiting for, for `palm why` and for timeout errors."""

from __future__ import annotations

from typing import Callable

from palm.core.client.jobs import JobState
from palm.core.client.opening import denial_reason
from palm.core.message import Peer
from palm.core.peers.links import Links

WAITS_FOR_SOURCE = "its source has not produced the next message"

MAX_INSTANCES_DESCRIBED = 3
"""The maximum number of instances of one server that a description of a waiting job lists. Unhealthy instances are
listed first.
"""


def missing_servers(job: JobState, links: Links) -> list[str]:
    """Return the servers on the job's route that have no live instance, without duplicates."""
    return list(dict.fromkeys(stage.server for stage in job.full_route if not links.for_server(stage.server)))


def explain(job: JobState, links: Links, now: int, is_up: Callable[[Peer], bool], *, counts: bool = True) -> str:
    """Return a description of what the job is waiting for.

    `is_up(peer)` must return whether the peer's process still answers ZeroMQ heartbeats. If `counts` is true, the
    description includes the number of messages in flight.
    """
    absent = missing_servers(job, links)
    if absent:
        return f"no live instance of {', '.join(absent)}"
    # A deploy can remove a function after the job has started. The job waits, because the next may bring it back.
    if job.spec.avoided is None and (denial := denial_reason(job.full_route, links)) is not None:
        return str(denial)
    waits_for_input = 0 if job.phase is None or job.phase.merge_requests or job.phase.origins else job.phase.absorbed
    if job.in_flight == waits_for_input and not job.source_ended:
        return WAITS_FOR_SOURCE
    if not job.open_messages and job.usage.unconsumed:
        return f"{job.usage.unconsumed} results are ready, but the caller is not reading them"
    in_flight = [f"{len(job.open_messages)} of {job.sent} messages in flight"] if counts else []
    resent = [f"{job.counts.retries} resent"] if job.counts.retries else []
    moved = [f"{len(job.moves)} moved from a busy instance"] if job.moves else []
    totals = ", ".join(in_flight + resent + moved)
    parts = [totals] if totals else []
    if job.phase is not None:
        parts.append(f"{job.phase.absorbed} in {job.phase.reduction.partial_count} partial results or in later stages")
    holding_messages = {flight.link for flight in job.timeouts.flights()}
    for server in dict.fromkeys(stage.server for stage in job.full_route):
        server_links = links.for_server(server).values()
        # For a later stage, the client does not know which instances hold the messages.
        relevant = [link for link in server_links if link in holding_messages or not link.is_responding] or server_links
        of_server = sorted(relevant, key=lambda link: (link.is_responding, not link.is_busy, not link.is_open))
        described = [
            link.describe(now, is_up=is_up(link.instance.peer)) for link in of_server[:MAX_INSTANCES_DESCRIBED]
        ]
        parts += [f"{server}: {text}" for text in described]
        if len(of_server) > MAX_INSTANCES_DESCRIBED:
            parts.append(f"{server} has {len(of_server) - MAX_INSTANCES_DESCRIBED} more instances")
    return "; ".join(parts)

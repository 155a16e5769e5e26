"""Describes what a job waits for: for `palm why`, and for the error of a wait that took too long."""

from __future__ import annotations

from typing import Callable

from palm.core.client.jobs import JobState
from palm.core.message import Peer
from palm.core.peers.links import Links

MOST_TOLD = 3
"""Instances of each server that an error describes, those in trouble first."""


def missing(job: JobState, links: Links) -> list[str]:
    """The servers of the job's route that have no live instance, each once."""
    return list(dict.fromkeys(stage.server for stage in job.whole_route if not links.of(stage.server)))


def explain(job: JobState, links: Links, now: int, is_up: Callable[[Peer], bool], *, counts: bool = True) -> str:
    """`is_up` says whether the process behind a link answers at the level of ZeroMQ. `counts`: also say how many
    messages are in flight."""
    absent = missing(job, links)
    if absent:
        return f"no live instance of {', '.join(absent)}"
    if not job.in_flight and not job.source_ended:
        return "its source has given no further message"
    if not job.open_messages and job.untaken:
        return f"{job.untaken} results are there, and its caller takes none"
    in_flight = [f"{len(job.open_messages)} of {job.sent} messages in flight"] if counts else []
    again = [f"{job.retries} sent again"] if job.retries else []
    parts = [", ".join(in_flight + again)] if in_flight or again else []
    if job.phase is not None:
        parts.append(f"{job.phase.absorbed} in {job.phase.reduction.held} partial results or what came of them")
    have_some = {flight.link for flight in job.flights()}
    for server in dict.fromkeys(stage.server for stage in job.whole_route):
        there = links.of(server).values()
        # Of a later stage it is not known which of them have the messages.
        concerned = [link for link in there if link in have_some or not link.answers] or there
        of_server = sorted(concerned, key=lambda link: (link.answers, not link.is_busy))
        told = [link.in_words(now, is_up=is_up(link.instance.peer)) for link in of_server[:MOST_TOLD]]
        parts += [f"{server}: {words}" for words in told]
        if len(of_server) > MOST_TOLD:
            parts.append(f"{server} has {len(of_server) - MOST_TOLD} more instances")
    return "; ".join(parts)

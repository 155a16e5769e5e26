"""Shares messages anew when an instance is idle beside one that is busy with something long.

The busy one is asked to give back what it has not begun. It answers BUSY, and `LoadBalancer` sends these messages to
the instance that has the least to do. Only messages at the first stage are shared anew: for later ones, the stages
before them choose the instance.
"""

from __future__ import annotations

from typing import Iterable

from palm.core.client.jobs import JobState
from palm.core.effect import Effect, SendControl
from palm.core.kinds import kind_named
from palm.core.message import GiveBack
from palm.core.peers.links import Link, Links
from palm.core.route import Stage


def rebalance(jobs: Iterable[JobState], links: Links) -> list[Effect]:
    """Called with each heartbeat."""
    if not any(link.has_queue_behind for link in links):
        return []
    by_stage: dict[Stage, list[JobState]] = {}
    for job in jobs:
        first, *later = job.route
        if job.open_messages and all(stage.server != first.server for stage in later):
            by_stage.setdefault(first, []).append(job)
    return [effect for stage, theirs in by_stage.items() for effect in _rebalance_stage(stage, theirs, links)]


def _rebalance_stage(stage: Stage, jobs: list[JobState], links: Links) -> list[Effect]:
    takers = [link for link in links.of(stage.server).values() if link.usable and link.instance.has(stage.function)]
    idle = [link for link in takers if link.is_idle and _may_share(link)]
    busy = [link for link in takers if link.has_queue_behind]
    if not idle or not busy:
        return []
    share = sum(link.outstanding for link in idle + busy) // len(idle + busy)
    return [effect for link in busy for effect in _ask(link, jobs, link.outstanding - share)]


def _may_share(link: Link) -> bool:
    """Not so for a leader, who shares among its workers, nor for a sink, which needs all messages of a job."""
    kind = kind_named(link.instance.kind)
    return not (kind.parallel or kind.meets)


def _ask(link: Link, jobs: list[JobState], most: int) -> list[Effect]:
    """Ask for the messages that were sent there last, as these have hardly begun."""
    effects: list[Effect] = []
    flights = [(flight, job) for job in jobs for flight in job.flights() if flight.link is link]
    for flight, job in sorted(flights, key=lambda one: one[0].sent_at, reverse=True):
        if most <= 0:
            break
        some = tuple(job.open_messages.of(flight)[-most:])
        most -= len(some)
        effects.append(SendControl(link.instance.peer, GiveBack(job.id.incarnation, job.id.number, some)))
    return effects

"""Finds what a process still keeps for jobs that have ended: what its nodes report, and other objects that mention such
a job."""

from __future__ import annotations

from collections import deque
from typing import Container, Iterable

from palm.core.message import JobId
from palm.core.scheduling.balancer import Balancer
from palm.core.server.dedup_tables import DedupTables
from palm.core.server.receipts import Receipt
from palm.core.store.replica import Replica
from palm.core.store.requests import Requests
from palm.runtime.client.engine import ClientEngine
from palm.runtime.server_instance import ServerInstance

MEANT = {(DedupTables, "over"), (Replica, "store"), (Requests, "_refused"), (Balancer, "_flows"), (Receipt, "header")}
"""Attributes that may mention jobs which have ended, as their size is limited."""


def open_jobs(engine: ClientEngine) -> list[JobId]:
    """Jobs of a client that have not ended."""
    return [job.id for job in engine.node.jobs.values() if not job.ended]


def held_by_client(engine: ClientEngine) -> list[str]:
    """What a client still keeps for jobs that have ended."""
    jobs = engine.node.jobs
    found = [
        f"job {number} of {engine.host.name} holds {len(job.open_messages)} messages"
        for number, job in jobs.items()
        if job.open_messages or job.untaken
    ]
    known = {job.id for job in jobs.values()}
    return found + [f"{engine.host.name} names a job that is over in {where}" for where in _traces(engine, known)]


def held_by_instance(name: str, serving: ServerInstance, still_open: Container[JobId]) -> list[str]:
    """What an instance still keeps for jobs that have ended."""
    node = serving.node
    found = [f"{name} runs {node.in_flight} messages of jobs that are over"] if node.in_flight else []
    found += [f"{name} {what}" for what in node.held(still_open)]
    return found + [f"{name} names a job that is over in {where}" for where in _traces(serving, still_open)]


def _traces(root: object, still_open: Container[JobId]) -> list[str]:
    """The attributes below `root` that mention a job other than these."""
    found: dict[str, None] = {}
    seen: dict[int, object] = {}
    to_see = deque([("", root)])
    while to_see:
        where, one = to_see.popleft()  # the shortest way there is the best name
        if isinstance(one, JobId):
            if one not in still_open:
                found[where] = None
        elif id(one) not in seen:
            seen[id(one)] = one
            to_see += [(f"{where}.{name}" if name else where, part) for name, part in _parts(one)]
    return sorted(found)


def _parts(one: object) -> Iterable[tuple[str, object]]:
    if isinstance(one, dict):
        return [("", part) for row in one.items() for part in row]
    if isinstance(one, list | tuple | set | frozenset | deque):
        return [("", part) for part in one]
    if not type(one).__module__.startswith(("palm.core.", "palm.runtime.")):
        return []
    names = [name for kind in type(one).__mro__ for name in getattr(kind, "__slots__", ())]
    names += getattr(one, "__dict__", ())
    return [(name, getattr(one, name, None)) for name in names if (type(one), name) not in MEANT]

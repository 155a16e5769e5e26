"""Detects leaks: state that a process still holds for finished jobs.

This module queries the process's protocol state machines, and also searches the process's objects for references to
finished jobs.
"""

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
"""The (class, attribute) pairs that may refer to finished jobs without counting as leaks, because their size is
bounded.
"""


def open_jobs(engine: ClientEngine) -> list[JobId]:
    """Return the client's unfinished jobs."""
    return [job.id for job in engine.node.jobs.values() if not job.ended]


def held_by_client(engine: ClientEngine) -> list[str]:
    """Describe the state that a client still holds for finished jobs."""
    jobs = engine.node.jobs
    found = [
        f"job {number} of {engine.host.name} holds {len(job.open_messages)} messages"
        for number, job in jobs.items()
        if job.open_messages or job.usage.untaken
    ]
    known = {job.id for job in jobs.values()}
    return found + [f"{engine.host.name} refers to a finished job in {where}" for where in _traces(engine, known)]


def held_by_instance(name: str, serving: ServerInstance, still_open: Container[JobId]) -> list[str]:
    """Describe the state that an instance still holds for finished jobs."""
    node = serving.node
    found = [f"{name} runs {node.in_flight} messages of finished jobs"] if node.in_flight else []
    found += [f"{name} {what}" for what in node.held(still_open)]
    return found + [f"{name} refers to a finished job in {where}" for where in _traces(serving, still_open)]


def _traces(root: object, still_open: Container[JobId]) -> list[str]:
    """Search the objects reachable from `root` for ids of jobs not in `still_open`, and return their attribute
    paths.
    """
    found: dict[str, None] = {}
    seen: dict[int, object] = {}
    to_see = deque([("", root)])
    while to_see:
        where, one = to_see.popleft()  # breadth-first, to report the shortest path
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

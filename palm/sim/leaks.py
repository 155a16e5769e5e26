"""Detects leaks: state that a process still holds for finished jobs.

This module queries the process's protocol state machines, and also searches the process's objects for references to
finished jobs.
"""

from __future__ import annotations

from collections import deque
from functools import cache, partial
from itertools import chain, repeat
from typing import Callable, Container, Iterable, Iterator

from palm.core.message import JobId, Peer
from palm.core.peers.callers import FORGET_SILENT_CALLER_NS
from palm.core.scheduling.balancer import Balancer
from palm.core.server.dedup_tables import DedupTables
from palm.core.server.done_reports import DoneCounter
from palm.core.store.replica import Replica
from palm.core.store.requests import Requests
from palm.runtime.client.engine import ClientEngine
from palm.runtime.server_instance import ServerInstance

ALLOWED_REFERENCES = {
    (DedupTables, "ended_jobs"),
    (Replica, "store"),
    (Requests, "_rejected"),
    (Balancer, "_flows"),
    (DoneCounter, "header"),
}
"""The attributes that may still refer to finished jobs without being reported as memory leaks, given as (class,
attribute name) pairs. These attributes are exempt because each holds a bounded amount of data.
"""
FORGET_KILLED_CALLER_NS = 2 * FORGET_SILENT_CALLER_NS
"""How long an instance may keep the state of a caller that was killed, and so never ended its jobs. The instance looks
for silent callers only once in each timeout, so this can take two.
"""
_COLLECTIONS = (list, tuple, set, frozenset, deque)


def open_jobs(engine: ClientEngine) -> list[JobId]:
    """Return the client's unfinished jobs."""
    return [job.id for job in engine.node.jobs.values() if not job.ended]


def held_by_client(engine: ClientEngine) -> list[str]:
    """Describe the state that a client still holds for finished jobs."""
    jobs = engine.node.jobs
    found = [
        f"job {number} of {engine.host.name} holds {len(job.open_messages)} messages"
        for number, job in jobs.items()
        if job.open_messages or job.usage.unconsumed
    ]
    known = {job.id for job in jobs.values()}
    paths = _references_to_finished_jobs(engine, lambda job: job in known)
    return found + [f"{engine.host.name} refers to a finished job in {path}" for path in paths]


def held_by_instance(name: str, serving: ServerInstance, still_open: Container[JobId]) -> list[str]:
    """Describe the state that an instance still holds for finished jobs."""
    node, is_open = serving.node, partial(_is_open, serving, still_open)
    found = [f"{name} runs {node.in_flight} messages of finished jobs"] if node.in_flight else []
    found += [f"{name} {description}" for description in node.describe_leftovers(still_open)]
    return found + [
        f"{name} refers to a finished job in {path}" for path in _references_to_finished_jobs(serving, is_open)
    ]


def clients_of_held_jobs(serving: ServerInstance, still_open: Container[JobId]) -> set[Peer]:
    """Return the clients of the finished jobs for which an instance still holds state."""
    return {job.client for _, job in _references_to_jobs(serving) if not _is_open(serving, still_open, job)}


def _is_open(serving: ServerInstance, still_open: Container[JobId], job: JobId) -> bool:
    # All tasks of one route and priority run as one job, which no client has started and which never ends.
    is_for_tasks = job.client == serving.host.transport.peer and job.incarnation == 0
    return is_for_tasks or job in still_open


def _references_to_finished_jobs(root: object, is_open: Callable[[JobId], bool]) -> list[str]:
    """Return the attribute paths that lead from `root` to the ids of jobs for which `is_open` is false."""
    return sorted({path for path, job in _references_to_jobs(root) if not is_open(job)})


def _references_to_jobs(root: object) -> Iterator[tuple[str, JobId]]:
    """Yield each job id that is reachable from `root`, with the attribute path that leads to it."""
    seen: dict[int, object] = {}
    # The cache is for one search only, because a class may refer to its simulation.
    may_hold_job: Callable[[type], bool] = cache(_may_hold_job)
    pending = deque([("", root)])
    while pending:
        path, value = pending.popleft()  # breadth-first, to report the shortest path
        if type(value) is JobId:
            yield path, value
        elif (key := id(value)) not in seen:
            seen[key] = value
            for name, referent in _referents(value):
                if may_hold_job(type(referent)):
                    pending.append((f"{path}.{name}" if name else path, referent))


def _referents(value: object) -> Iterable[tuple[str, object]]:
    if isinstance(value, dict):
        return zip(repeat(""), chain.from_iterable(value.items()))
    if isinstance(value, _COLLECTIONS):
        return zip(repeat(""), value)
    names = [name for kind in type(value).__mro__ for name in vars(kind).get("__slots__", ())]
    names += getattr(value, "__dict__", ())
    return [(name, getattr(value, name, None)) for name in names if (type(value), name) not in ALLOWED_REFERENCES]


def _may_hold_job(kind: type) -> bool:
    """Whether the search looks at the instances of a class."""
    return issubclass(kind, (dict, *_COLLECTIONS)) or kind.__module__.startswith(("palm.core.", "palm.runtime."))

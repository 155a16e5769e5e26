"""Decides which pause holds a waiting task.

A pause holds any claim that would run the paused function. Most claims cover one stage, so a pipeline runs up to it.
If the rest of a route is sent as messages, one claim covers all of it, and so it is held whole.
"""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Iterable

from palm.core.route import Branching
from palm.tasks.queries import Queries, query
from palm.tasks.records import Lane, route_pattern

WHERE_PIPELINES_WAIT = (
    "a pipeline runs its earlier stages and waits at the paused one, but a route whose stages are sent as messages "
    "(with branches, with a join, or after a stage with several results) is held whole"
)


def paused_targets(namespace: str) -> Queries[set[str]]:
    rows = yield from query("SELECT target FROM palm_task_pauses WHERE namespace = ?", [namespace])
    return {target for (target,) in rows}


@lru_cache(maxsize=1024)
def claimed_stages(lane: Lane, *, is_whole: bool = False) -> str:
    """Return the stages that a claim of the lane covers, as text in which to search for a `route_pattern`.

    `is_whole` adds what only the registry shows: that a later stage joins messages.
    """
    route = lane.queue.route
    is_whole = is_whole or isinstance(route, Branching) or bool(lane.stage and lane.is_split)
    return json.dumps([str(stage) for stage in (route[lane.stage :] if is_whole else [lane.target])])


def holding_pauses(targets: Iterable[str], lane: Lane, name: str, *, is_whole: bool = False) -> list[str]:
    """List the paused targets that hold a task of this lane. `name` is that of a Django task, or ""."""
    stages = claimed_stages(lane, is_whole=is_whole)
    return [target for target in targets if route_pattern(target) in stages or target == name]

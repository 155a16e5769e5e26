"""Finds the blocked tasks that wait only for a dispatcher.

It is a dispatcher that unblocks a task. While a server has none, its tasks with `key` or `after` would look delayed,
and so would never make an autoscaler start one.
"""

from __future__ import annotations

from palm.ports.journal import Dialect
from palm.tasks.blocking import listed_parents

_SAME_KEY = "FROM palm_tasks WHERE namespace = task.namespace AND key = task.key"

_HAS_TURN = (
    f"task.number = (SELECT number {_SAME_KEY} AND finished_at IS NULL ORDER BY is_blocked, number LIMIT 1) "
    f"AND NOT EXISTS (SELECT 1 {_SAME_KEY} AND key_holder IN (SELECT id FROM palm_dispatchers WHERE seen_at > ?) "
    "AND key_holder IS NOT NULL)"
)


def is_startable(dialect: Dialect) -> str:
    """Return the SQL condition that the blocked task `task` is due, has its key's turn and has no unfinished parent.

    Its parameters are the current time, and the time after which a living dispatcher has sent a heartbeat.
    """
    # Scalar subqueries make PostgreSQL look up each parent, whatever its statistics say.
    is_unfinished = "(SELECT 1 FROM palm_tasks AS parent WHERE parent.finished_at IS NULL AND {}) = 1"
    listed = is_unfinished.format("parent.namespace = task.namespace AND parent.id = listed.value")
    recorded = is_unfinished.format("parent.number = edge.parent")
    return (
        "task.state = 'scheduled' AND task.due_at IS NULL AND COALESCE(task.not_before, 0) <= ? "
        f"AND CASE WHEN task.key IS NULL OR ({_HAS_TURN}) "
        f"THEN NOT EXISTS (SELECT 1 FROM {listed_parents(dialect)} WHERE {listed}) AND NOT EXISTS "
        f"(SELECT 1 FROM palm_task_dependencies AS edge WHERE edge.task = task.number AND {recorded}) END"
    )

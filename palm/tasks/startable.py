"""Finds the blocked tasks that wait only for a dispatcher.

It is a dispatcher that unblocks a task. While a server has none, its tasks with `key` or `after` would look delayed,
and so would never make an autoscaler start one.
"""

from __future__ import annotations

from palm.ports.journal import Dialect
from palm.tasks.blocking import SAME_KEY, SPARE_SLOTS, next_blocked
from palm.tasks.transaction import LISTED_NUMBER, listed_ids

_HAS_TURN = (
    f"task.number = (SELECT number {SAME_KEY} AND finished_at IS NULL AND is_blocked >= 0 "
    "ORDER BY is_blocked, number LIMIT 1) "
    f"AND NOT EXISTS (SELECT 1 {SAME_KEY} AND key_holder IN (SELECT id FROM palm_dispatchers WHERE seen_at > ?) "
    "AND key_holder IS NOT NULL)"
)
"""The task is the oldest with its key that is not parked, and no function holds that key unless its dispatcher has
died.
"""

_HAS_SPARE_SLOT = f"task.key_limit > 1 AND task.number = ({next_blocked('0')}) AND ({SPARE_SLOTS}) >= 0"

_BLOCKED = (
    "SELECT number, namespace, server, name, key, key_limit, key_holder, not_before, after_ids, run_when, "
    "ROW_NUMBER() OVER (PARTITION BY key ORDER BY number) AS position FROM palm_tasks "
    "WHERE namespace = ? AND server = ? AND state = 'scheduled' AND due_at IS NULL"
)
"""A server's blocked tasks. With `position`, a key is looked up once, and not for each of its tasks."""


def startable_tasks(dialect: Dialect) -> str:
    """Return the SQL from `FROM` on for the blocked tasks that are due, have their turn and have no unfinished parent.

    Its parameters are the namespace, the server, the current time, and the earliest heartbeat of a living dispatcher.
    """
    # Scalar subqueries make PostgreSQL look up each parent, whatever its statistics say.
    is_unfinished = "(SELECT 1 FROM palm_tasks AS parent WHERE parent.finished_at IS NULL AND {}) = 1"
    listed = is_unfinished.format(f"parent.number = {LISTED_NUMBER}")
    recorded = is_unfinished.format("parent.number = edge.parent")
    return (
        f"FROM ({_BLOCKED}) AS task WHERE COALESCE(task.not_before, 0) <= ? AND task.run_when IS NULL "
        f"AND CASE WHEN task.key IS NULL OR (task.position = 1 AND ({_HAS_TURN} OR {_HAS_SPARE_SLOT})) "
        f"THEN NOT EXISTS (SELECT 1 FROM {listed_ids(dialect, 'task.after_ids')} WHERE {listed}) AND NOT EXISTS "
        f"(SELECT 1 FROM palm_task_dependencies AS edge WHERE edge.task = task.number AND {recorded}) END"
    )

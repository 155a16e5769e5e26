"""Describes the tasks that a replay by id has left failed, for the shell, the gateway and Django's admin."""

from __future__ import annotations

from typing import Iterable

from palm.tasks.resuming import ReplayOutcome
from palm.tasks.table import TaskTable

MAX_NOTICES = 10
"""A task can have thousands of dependents, and a notice may have to fit in a dialog."""


def parent_notices(table: TaskTable, outcome: ReplayOutcome, ids: Iterable[str]) -> list[str]:
    """Say which of these tasks cannot run yet, because a parent is still failed."""
    return [
        f"task {id!r} cannot run until its parent {parent!r} is replayed, "
        f"with `{table.command('tasks replay', parent)}`"
        for id in ids
        if (parent := outcome.with_failed_parent.get(id)) is not None
    ]


def refusal_notices(outcome: ReplayOutcome, ids: Iterable[str]) -> list[str]:
    """Return the refusals of these tasks, and the first refusals of their dependents."""
    named = dict.fromkeys(ids)
    own = [str(outcome.refused[id]) for id in named if id in outcome.refused]
    others = [str(refusal) for id, refusal in outcome.refused.items() if id not in named]
    if (rest := len(others) - MAX_NOTICES) > 0:
        others[MAX_NOTICES:] = [f"{rest} more dependent tasks were not replayed"]
    return own + others

"""The states of a task: as stored in the journal, and as users see them.

The previous release fails on a stored state that it does not know, so a new feature must reuse one of these.
"""

from __future__ import annotations

from typing import Literal, Mapping, NamedTuple, get_args

TaskState = Literal["waiting", "running", "done", "failed"]
PUBLIC_STATES: tuple[TaskState, ...] = get_args(TaskState)


class StoredState(NamedTuple):
    public: TaskState
    is_final: bool


STATES: Mapping[str, StoredState] = {
    "scheduled": StoredState("waiting", False),
    "ready": StoredState("waiting", False),
    "suspect": StoredState("waiting", False),  # it may have crashed its dispatcher's process
    "running": StoredState("running", False),
    "done": StoredState("done", True),
    "failed": StoredState("failed", True),
    "cancelled": StoredState("failed", True),
}

FINAL_STATES = tuple(name for name, state in STATES.items() if state.is_final)
IS_FINISHED = f"state IN {FINAL_STATES}"
"""The SQL condition for a finished task."""


def any_child(parent: str, where: str = "TRUE", table: str = "palm_task_parents") -> str:
    """Return the SQL for the `task` of an `edge` that has this parent and matches `where`, or NULL if there is none.

    The range and the order keep PostgreSQL from reading the whole primary key, which also has both columns.
    """
    edges = f"FROM {table} AS edge WHERE edge.parent BETWEEN {parent} AND {parent}"
    return f"(SELECT edge.task {edges} AND {where} ORDER BY edge.parent LIMIT 1)"


def is_not_needed(is_enqueuer_stored: str = "enqueuer.due_at <> 0") -> str:
    """Return the SQL condition for a task that no other task keeps.

    An unfinished task keeps those in its `after=`. A task also keeps its steps (see `palm.tasks.enqueuers`) while it is
    unfinished, or has failed and meets the condition `is_enqueuer_stored`.
    """
    can_be_replayed = f"state <> 'done' AND ({is_enqueuer_stored})"
    is_unfinished = "(SELECT finished_at FROM palm_tasks AS child WHERE child.number = edge.task) IS NULL"
    may_run_again = (
        f"edge.task <> palm_tasks.number AND (SELECT finished_at IS NULL OR ({can_be_replayed}) "
        "FROM palm_tasks AS enqueuer WHERE enqueuer.number = edge.task)"
    )
    child, enqueuer = any_child("palm_tasks.number", is_unfinished), any_child("-palm_tasks.number", may_run_again)
    return f"({child} IS NULL AND {enqueuer} IS NULL)"


IS_NOT_NEEDED = is_not_needed()
"""The SQL condition for a task that no other task keeps. A failed enqueuer counts until its row is deleted."""

IS_PAST_KEEP = f"({IS_FINISHED} AND due_at <= ? AND (due_at = 0 OR {IS_NOT_NEEDED}))"
"""The SQL condition for a task that counts as deleted. Its parameter is the current time. The row of a task that was
deleted has `due_at = 0`, and stays for as long as a task with `when` needs its outcome.
"""


def is_deleted(id: str) -> bool:
    """Whether this is the id of a deleted task whose row is kept until other tasks have seen its outcome.

    The trigger `palm_guard_delete` gives such a row an id that starts with a tab, which no client can use.
    """
    return id.startswith("\t")


def state_named(stored: str) -> StoredState:
    """Look up a stored state. A task in a state of a later release counts as waiting, and is never claimed."""
    return STATES.get(stored, STATES["scheduled"])


IS_SNOOZED = "COALESCE(not_before = due_at AND started_at IS NOT NULL, FALSE)"
"""The SQL condition that a waiting task has snoozed. No other task has a `not_before` once it has started."""

HAS_FAILED_TRY = f"failed_tries > 0 AND NOT {IS_SNOOZED}"
"""The SQL condition that a waiting task awaits a retry after an error."""

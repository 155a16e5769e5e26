"""Replays many failed tasks from their failed stages, in batches: all that can resume, or only the safe ones.

A replay is *safe* if it repeats no stage that may have succeeded, and runs no step that has been compensated.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Collection, Mapping, NamedTuple, Sequence

from palm.core.route import Stage
from palm.errors import BadRequest
from palm.tasks import blocking
from palm.tasks.compensations import compensated_directly, compensated_steps
from palm.tasks.replay_risks import FAILED_TASK_COLUMNS, FailedTask
from palm.tasks.table import TaskTable, batches
from palm.tasks.transaction import TaskTransaction


@dataclass
class SafeReplay:
    """The outcome of `replay_safely`.

    Attributes:
        replayed: How many tasks were queued again.
        unsafe: Why each of the tasks that need a decision was left out, by id.
        with_failed_parent: How many others were left out, because they would have failed again at once.
    """

    replayed: int = 0
    unsafe: dict[str, str] = field(default_factory=dict)
    with_failed_parent: int = 0


class Risks(NamedTuple):
    """The reasons to ask before one task is resumed at `stage`. `is_at_most_once` is False if that is unknown."""

    stage: Stage
    reasons: list[str]
    is_at_most_once: bool
    has_unknown_fate: bool


def resume_tasks(table: TaskTable, numbers: Sequence[int], *, with_dependents: bool) -> list[BadRequest]:
    """Queue failed tasks again, and return the errors for those that cannot resume."""
    refusals = []
    for batch in batches(numbers):
        with table.transaction() as tx:
            accepted = []
            for task in _lock_failed(tx, batch):
                if refusal := task.refusal_to_resume():
                    refusals.append(refusal)
                else:
                    accepted.append(task.number)
            to_settle = blocking.replay(tx, accepted, None if with_dependents else (), resumes=True)
        table.settle(to_settle)
    return refusals


def replay_safely(table: TaskTable, numbers: Collection[int], *, with_dependents: bool) -> SafeReplay:
    """Queue those of the failed tasks again whose replay is safe, and whose parents let them run."""
    with table.reading() as tx:
        if with_dependents:
            numbers = blocking.with_failed_dependents(tx, numbers)
        compensated = compensated_steps(tx, numbers)
    outcome = SafeReplay()
    for batch in batches(sorted(numbers)):  # a parent is older than its dependents, and so comes first
        with table.transaction() as tx:
            tasks = _lock_failed(tx, batch)
            compensated |= compensated_directly(tx, batch)  # a saga may have added its refund in the meantime
            accepted = _choose(tasks, compensated, blocking.failed_parents(tx, batch), outcome)
            to_settle = blocking.replay(tx, accepted, (), resumes=True)
        table.settle(to_settle)
    return outcome


def risks_of(table: TaskTable, id: str) -> Risks | None:
    """Return the risks of resuming a task, or None if every replay of it is refused."""
    with table.reading() as tx:
        is_replayable, *columns = table.find(tx.raw, id, f"{blocking.CAN_BE_REPLAYED}, {FAILED_TASK_COLUMNS}")
        if not is_replayable:
            return None
        task = FailedTask._make(columns)
        reasons = _reasons(task, compensated_steps(tx, [task.number]))
    return Risks(task.stage, reasons, task.is_at_most_once, bool(task.risk_of_unknown_fate()))


def _lock_failed(tx: TaskTransaction, numbers: Collection[int]) -> list[FailedTask]:
    """Lock those of the tasks that nobody has replayed in the meantime, and return them, oldest first."""
    lock = "FOR NO KEY UPDATE" if tx.skip_locked else ""
    sql = f"SELECT {FAILED_TASK_COLUMNS} FROM palm_tasks WHERE error IS NOT NULL AND number {{numbers}} ORDER BY number"
    return list(map(FailedTask._make, tx.for_tasks(f"{sql} {lock}", numbers)))


def _choose(
    tasks: Sequence[FailedTask],
    compensated: Mapping[int, str],
    failed_parents: Sequence[tuple[int, int]],
    outcome: SafeReplay,
) -> set[int]:
    """Return the tasks to replay, and count all of them in `outcome`."""
    parents_of = defaultdict[int, list[int]](list)
    for number, parent in failed_parents:
        parents_of[number].append(parent)
    accepted: set[int] = set()
    for task in tasks:
        if reasons := _reasons(task, compensated):
            outcome.unsafe[task.id] = "; ".join(reasons)
        elif accepted.issuperset(parents_of[task.number]):
            accepted.add(task.number)
        else:
            outcome.with_failed_parent += 1
    outcome.replayed += len(accepted)
    return accepted


def _reasons(task: FailedTask, compensated: Mapping[int, str]) -> list[str]:
    reasons = [task.risk_of_repeat(), task.risk_of_unknown_fate()]
    if task.number in compensated:
        reasons.insert(0, f"it is compensated by task {compensated[task.number]!r}, which a replay does not undo")
    return list(filter(None, reasons))

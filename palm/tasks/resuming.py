"""Decides which failed tasks a replay queues again. Every command, method and route replays through `Replay`.

A replay *resumes* if it starts at the failed stage. It is *safe* if it repeats no stage that may have succeeded, and
runs no step that has been compensated.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Callable, Collection

from palm.core.route import Route
from palm.errors import BadRequest
from palm.messaging.replay_refused import ReplayRefused
from palm.tasks import blocking, cancelled_runs
from palm.tasks.compensations import compensated_directly, compensated_steps
from palm.tasks.records import parse_queue
from palm.tasks.replay_risks import FAILED_TASK_COLUMNS, FailedTask
from palm.tasks.transaction import TaskTransaction


@dataclass
class ReplayOutcome:
    """What a replay did with each task. The dicts are keyed by id.

    Attributes:
        replayed: How many tasks will run again, including those that had failed because of them.
        refused: The tasks that need a decision.
        with_failed_parent: For each task that cannot run yet, the id of a parent that is still failed, or is gone.
        not_failed: The errors for the tasks that were named by id, and have not failed.
    """

    replayed: int = 0
    refused: dict[str, ReplayRefused] = field(default_factory=dict)
    with_failed_parent: dict[str, str] = field(default_factory=dict)
    not_failed: dict[str, BadRequest] = field(default_factory=dict)

    def as_dict(self) -> dict[str, object]:
        return {
            "replayed": self.replayed,
            "unsafe": {id: str(refusal) for id, refusal in self.refused.items()},
            "with_failed_parent": len(self.with_failed_parent),
        }


class Replay:
    """One replay of some failed tasks and their failed dependents, in batches. Call `plan`, and then `queue_batch`
    until `is_finished`. A parent is older than its dependents, and so comes first.

    Args:
        numbers: The row numbers of the chosen tasks.
        is_by_id: Whether they were named. Such a task is queued even if a parent has failed, so that one that was
            cancelled or has expired runs once that parent is replayed.
        routes: The routes whose dependents are included, or None for all.
        command: Returns the shell command for some words and a task's id.
    """

    def __init__(
        self,
        numbers: Collection[int],
        *,
        is_by_id: bool,
        routes: Collection[Route] | None,
        resume: bool,
        safe: bool,
        command: Callable[[str, str], str],
    ) -> None:
        self.outcome = ReplayOutcome()
        self.unseen = set(numbers)
        """The chosen tasks that have not been found to be failed."""
        self._chosen = frozenset(numbers)
        self._is_by_id = is_by_id
        self._routes = routes
        self._resume = resume
        self._safe = safe
        self._command = command
        self._planned: set[int] = set()
        self._pending: list[int] = []
        self._with_queued_parent: set[int] = set()
        self._compensated: dict[int, str] = {}

    @property
    def is_finished(self) -> bool:
        return not self._pending

    def plan(self, tx: TaskTransaction) -> None:
        """Find the dependents and the compensations. This only reads, so that it holds up no worker."""
        self._add(tx, self._chosen)

    def refusal_of(self, tx: TaskTransaction, number: int) -> ReplayRefused | None:
        """Return the refusal that a planned task would get now, without changing anything."""
        sql = f"SELECT {FAILED_TASK_COLUMNS} FROM palm_tasks WHERE error IS NOT NULL AND number = ?"
        return next((self._refusal(FailedTask._make(row)) for row in tx.execute(sql, [number])), None)

    def queue_batch(self, tx: TaskTransaction, size: int) -> list[int]:
        """Replay the oldest of the remaining tasks, and return those to settle."""
        batch = [heappop(self._pending) for _ in range(min(size, len(self._pending)))]
        tasks = _lock_failed(tx, batch)
        self.unseen.difference_update(task.number for task in tasks)
        if self._safe:  # a saga may have added its refund in the meantime
            self._compensated |= compensated_directly(tx, batch)
        queued = self._choose(tasks, blocking.failed_parents(tx, batch))
        blocking.drop_start_times(tx, queued & self._chosen)
        cancelled_runs.before_replay(tx, queued, resume=self._resume, safe=self._safe)
        to_settle = blocking.replay(tx, queued, resumes=self._resume)
        if self._routes != ():
            # Now that the parents are locked, this also finds the dependents that have failed since the plan.
            dependents = blocking.failed_dependents(tx, queued).keys()
            self._with_queued_parent.update(dependents)
            self._add(tx, dependents - self._planned)
        return to_settle

    def _add(self, tx: TaskTransaction, numbers: Collection[int]) -> None:
        if not numbers:
            return
        if self._routes != ():
            numbers = blocking.with_failed_dependents(tx, numbers)
        if self._safe:
            self._compensated |= compensated_steps(tx, numbers)
        for number in set(numbers) - self._planned:
            heappush(self._pending, number)
        self._planned.update(numbers)

    def _choose(self, tasks: list[FailedTask], failed_parents: list[tuple[int, int, str]]) -> set[int]:
        """Return the tasks to queue, and record all in the outcome."""
        parents_of = defaultdict[int, dict[int, str]](dict)
        for number, parent, parent_id in sorted(failed_parents):
            parents_of[number][parent] = parent_id
        queued, able_to_run = set[int](), set[int]()
        for task in tasks:
            parents = parents_of[task.number]
            follows_queued = task.number in self._with_queued_parent or not queued.isdisjoint(parents)
            if task.number not in self._chosen and not (follows_queued and self._includes(task)):
                continue
            if refusal := self._refusal(task):
                self.outcome.refused[task.id] = refusal
            elif obstacles := [id for parent, id in parents.items() if parent not in able_to_run]:
                self.outcome.with_failed_parent[task.id] = obstacles[0]
                if follows_queued or self._is_by_id:  # it fails again, with an error that names the right parent
                    queued.add(task.number)
            else:
                queued.add(task.number)
                able_to_run.add(task.number)
        self.outcome.replayed += len(able_to_run)
        return queued

    def _includes(self, dependent: FailedTask) -> bool:
        return self._routes is None or parse_queue(dependent.queue).route in self._routes

    def _refusal(self, task: FailedTask) -> ReplayRefused | None:
        obstacle = task.obstacle_to_resuming() if self._resume else ""
        resume = self._resume and not obstacle
        risks = self._risks(task, resume=resume) if self._safe else []
        if not (obstacle or risks):
            return None
        safe = self._safe and not risks
        switches = ["--no-resume"] * (not resume) + ["--no-safe"] * (not safe)
        return ReplayRefused(
            subject=f"task {task.id!r}",
            reason="; ".join(filter(None, [obstacle, *risks])),
            command=self._command(" ".join(["tasks replay", *switches]), task.id),
            resume=resume,
            safe=safe,
        )

    def _risks(self, task: FailedTask, *, resume: bool) -> list[str]:
        risks = [task.risk_of_repeat(resume=resume), task.risk_of_unknown_fate()]
        if compensation := self._compensated.get(task.number):
            risks.insert(0, f"it is compensated by {compensation}, which a replay does not undo")
        return list(filter(None, risks))


def _lock_failed(tx: TaskTransaction, numbers: Collection[int]) -> list[FailedTask]:
    """Lock those of the tasks that nobody has replayed in the meantime, and return them, oldest first."""
    lock = "FOR NO KEY UPDATE" if tx.skip_locked else ""
    sql = f"SELECT {FAILED_TASK_COLUMNS} FROM palm_tasks WHERE error IS NOT NULL AND number {{numbers}} ORDER BY number"
    return list(map(FailedTask._make, tx.for_tasks(f"{sql} {lock}", numbers)))

"""Decides how much longer a run waits for background tasks, and describes the failed and unfinished ones at its end.

A retry may be due long after the last fault, and checks that run before it would judge half of the work. The world
provides the journal's rows, and lets the time pass.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from palm.core.text.printable import one_line
from palm.errors import PalmError
from palm.ports.journal import Row
from palm.scenario.primitives import Instance
from palm.sim.kernel import NANOSECONDS
from palm.tasks.pauses import holding_pauses
from palm.tasks.records import Lane, decode_error
from palm.tasks.states import IS_FINISHED, IS_SNOOZED

POLL_INTERVAL_NS = NANOSECONDS // 2

ROUNDS = 2
"""The first round is for the tasks that exist, and the second for those that they enqueue. Any further tasks may be an
endless chain.
"""

Query = Callable[[str], Sequence[Row]]
"""Returns the rows of a query on the journal, or none if it has no tables. Raises PalmError if it cannot be read."""


class Status(Enum):
    """Why a task is unfinished. The value follows a number of tasks in the run's note."""

    RUNNING = "still running"
    READY = "queued"
    RETRY = "awaiting a retry"
    BLOCKED = "waiting for other tasks"
    LATE_RETRY = "awaiting a retry that is due after the time limit"
    DELAYED = "delayed"
    SNOOZED = "snoozed"
    PAUSED = "paused"
    UNSERVED = "not served by any running instance"


_ACTIVE = Status.RUNNING, Status.READY, Status.RETRY


class _Task(NamedTuple):
    """A row of `_TASKS`."""

    number: int
    namespace: str
    server: str
    queue: str
    resume_stage: int
    is_split: int
    name: str
    state: str
    due_at: float | None
    not_before: float | None
    started_at: float | None
    failed_tries: int
    is_snoozed: bool
    is_firing: bool


_IS_FIRING = (
    "EXISTS (SELECT 1 FROM palm_schedules AS schedule WHERE schedule.queue = palm_tasks.queue "
    "AND SUBSTR(palm_tasks.id, 1, LENGTH(schedule.name) + 1) = schedule.name || '@')"
)
_TASKS = (
    "SELECT number, namespace, server, queue, resume_stage, is_split, name, state, due_at, not_before, started_at, "
    f"failed_tries, {IS_SNOOZED} AS is_snoozed, {_IS_FIRING} AS is_firing FROM palm_tasks WHERE NOT {IS_FINISHED}"
)
_FIRST_FAILED = (
    "SELECT COUNT(*) OVER () AS total, error FROM palm_tasks WHERE state = 'failed' "
    "ORDER BY finished_at, number LIMIT 1"
)
_UNSETTLED = "SELECT 1 FROM palm_tasks WHERE needs_check = 1 OR (is_watched = 1 AND finished_at IS NOT NULL) LIMIT 1"


class TaskWait:
    """The wait of one run. Call `continues` at the run's usual end, and then regularly until it returns False."""

    def __init__(
        self, query: Query, instances: Mapping[str, Sequence[Instance]], namespace: str, limit_s: float
    ) -> None:
        """`limit_s` is the latest time at which the run can end, in seconds since the Unix epoch."""
        self._query = query
        self._instances = instances
        self._namespace = namespace
        self._limit_s = limit_s
        self._rounds = 0
        self._seen: set[int] = set()
        self._awaited: set[tuple[int, float | None]] = set()
        """Each task's number and `not_before`. A snooze changes the latter, and so ends the wait for the task."""
        self._newest: int | None = None
        """The newest awaited task that was active. While it still is, the other tasks need not be read."""

    def continues(self, now_s: float) -> bool:
        try:
            if self._newest is not None and self._active_in(self._statuses(now_s, only=self._newest)):
                return True
            statuses = self._statuses(now_s)
            while not (active := self._active_in(statuses)):
                if self._rounds == ROUNDS or (self._rounds and not self._awaited):
                    return False
                self._begin_round(statuses)
            self._newest = max(active)
        except PalmError:  # `notes` reports it
            return False
        return True

    def notes(self, now_s: float) -> list[str]:
        """Return a note on the failed tasks and one on the unfinished tasks, if there are any."""
        try:
            return [*self._describe_failed(), *self._describe_unfinished(now_s)]
        except PalmError as error:
            return [f"tasks may be unfinished, because the journal could not be read at the end: {error}"]

    def _describe_failed(self) -> list[str]:
        rows = self._query(_FIRST_FAILED)
        if not rows:
            return []
        [(count, error)] = rows
        tasks = "1 task failed" if count == 1 else f"{count} tasks failed; the first error"
        return [f"{tasks}: {one_line(str(decode_error(error)))}"]

    def _describe_unfinished(self, now_s: float) -> list[str]:
        counts = Counter(self._statuses(now_s).values())
        if not counts:
            return []
        tasks = "1 task was" if counts.total() == 1 else f"{counts.total()} tasks were"
        reasons = ", ".join(f"{counts[status]} {status.value}" for status in Status if counts[status])
        return [f"{tasks} unfinished when the checks ran: {reasons}"]

    def _begin_round(self, statuses: Mapping[_Task, Status]) -> None:
        for task, status in statuses.items():
            is_new = task.number not in self._seen and not (self._rounds and task.is_firing)
            if is_new and (status in _ACTIVE or status is Status.BLOCKED):
                self._awaited.add((task.number, task.not_before))
        self._seen.update(task.number for task in statuses)
        self._rounds += 1

    def _active_in(self, statuses: Mapping[_Task, Status]) -> list[int]:
        """Return the numbers of the awaited tasks that are running, can run or await a retry."""
        awaited = (task for task in statuses if (task.number, task.not_before) in self._awaited)
        return [task.number for task in awaited if statuses[task] in _ACTIVE]

    def _statuses(self, now_s: float, only: int | None = None) -> dict[_Task, Status]:
        # A dispatcher unblocks a task a moment after its predecessor has finished. Looking before and after reading
        # the tasks covers one that is unblocked, and one whose predecessor finishes, in the meantime.
        was_settling = bool(self._query(_UNSETTLED))
        tasks = [_Task(*row) for row in self._query(_TASKS if only is None else f"{_TASKS} AND number = {only}")]
        if not tasks:
            return {}
        is_settling = was_settling or bool(self._query(_UNSETTLED))
        paused = [target for (target,) in self._query("SELECT target FROM palm_task_pauses")]
        missing = {
            route
            for (routes,) in self._query("SELECT missing FROM palm_dispatchers")
            for route in json.loads(routes or "{}")
        }
        servers = {name for name, group in self._instances.items() if any(instance.is_up for instance in group)}
        statuses = {}
        for task in tasks:
            if not self._is_served(task, servers, missing):
                statuses[task] = Status.UNSERVED
            elif task.state == "running":
                statuses[task] = Status.RUNNING
            elif holding_pauses(paused, Lane(task.queue, task.resume_stage, task.is_split), task.name):
                statuses[task] = Status.PAUSED
            else:
                statuses[task] = self._status_of_waiting(task, now_s, is_settling)
        return statuses

    def _is_served(self, task: _Task, servers: Collection[str], missing_routes: Collection[str]) -> bool:
        lane = Lane(task.queue, task.resume_stage)
        has_dispatcher = task.namespace == self._namespace and (task.server in servers or lane.queue.server in servers)
        # A dispatcher starts no task whose route it cannot finish.
        stages = [lane.target] if task.state == "running" else lane.queue.route[lane.stage :]
        has_route = all(stage.server in servers for stage in stages) and lane.queue.text not in missing_routes
        return has_dispatcher and has_route

    def _status_of_waiting(self, task: _Task, now_s: float, is_settling: bool) -> Status:
        if task.state != "scheduled":
            return Status.READY
        if task.due_at is None:
            return Status.READY if is_settling else Status.BLOCKED
        if task.is_snoozed:
            return Status.SNOOZED
        if task.started_at is None:
            return Status.READY if task.due_at <= now_s else Status.DELAYED
        if not task.failed_tries:  # it waits for a deploy with its function
            return Status.UNSERVED
        return Status.RETRY if task.due_at < self._limit_s else Status.LATE_RETRY

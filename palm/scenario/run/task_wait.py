"""Decides how much longer a run waits for background tasks, and describes the unfinished ones at its end.

A retry or a delayed task may be due long after the last fault, and checks that run before it would judge half of the
work. The wait has two parts. The first is for the tasks that are under way. The second includes delayed tasks, and
follows every chain of tasks that is not recurring. The world provides the journal's rows, and lets the time pass.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum
from math import inf
from typing import NamedTuple

from palm.errors import PalmError
from palm.ports.journal import Row
from palm.scenario.primitives import Instance
from palm.scenario.run.task_lineage import Lineage
from palm.sim.kernel import NANOSECONDS
from palm.tasks.pauses import holding_pauses
from palm.tasks.records import Lane
from palm.tasks.states import IS_FINISHED, IS_SNOOZED

POLL_INTERVAL_NS = NANOSECONDS // 2

SETTLE_NS = 8 * NANOSECONDS
"""How long a run continues after the last fault has ended. A server instance that was frozen needs this extra time to
register again, and then to release the state of jobs that ended during the freeze.
"""

ROUNDS = 2
"""The rounds of the first part: one for the tasks that exist, and one for those that they enqueue."""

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
    id: str
    namespace: str
    server: str
    queue: str
    resume_stage: int
    is_split: int
    name: str
    state: str
    enqueued_at: float
    due_at: float | None
    not_before: float | None
    started_at: float | None
    failed_tries: int
    is_snoozed: bool
    is_firing: bool

    @property
    def function(self) -> str:
        return self.name or Lane(self.queue).queue.text


_IS_FIRING = (
    "EXISTS (SELECT 1 FROM palm_schedules AS schedule WHERE schedule.queue = palm_tasks.queue "
    "AND SUBSTR(palm_tasks.id, 1, LENGTH(schedule.name) + 1) = schedule.name || '@')"
)
_TASKS = (
    "SELECT number, id, namespace, server, queue, resume_stage, is_split, name, state, enqueued_at, due_at, "
    f"not_before, started_at, failed_tries, {IS_SNOOZED} AS is_snoozed, {_IS_FIRING} AS is_firing FROM palm_tasks "
    f"WHERE NOT {IS_FINISHED}"
)
_UNSETTLED = "SELECT 1 FROM palm_tasks WHERE needs_check = 1 OR (is_watched = 1 AND finished_at IS NOT NULL) LIMIT 1"


class TaskWait:
    """The wait of one run. Times are in seconds since the Unix epoch.

    Call `continues` at the run's usual end, and then after each `pause_s` until it returns False. Then call
    `include_delayed`, and do the same again.

    Attributes:
        end_s: When the wait ends at the latest. It starts as the run's limit.
        pause_s: The time until the next poll.
        delayed: The functions of the delayed tasks that were awaited.
        postponed: The functions of those that were due after the limit, and were awaited because of a fault.
        late: The functions of the delayed tasks that were not awaited, because they are due after the limit.
    """

    def __init__(
        self, query: Query, instances: Mapping[str, Sequence[Instance]], namespace: str, limit_s: float
    ) -> None:
        self.end_s = limit_s
        self.pause_s = 0.0
        self.delayed: set[str] = set()
        self.postponed: set[str] = set()
        self.late: set[str] = set()
        self._query = query
        self._instances = instances
        self._namespace = namespace
        self._limit_s = limit_s
        self._lineage: Lineage | None = None
        """None in the first part."""
        self._settle_s = 0.0
        self._fault_s = inf
        self._never_postponed: Collection[str] = ()
        self._rounds = 0
        self._functions: set[str] = set()
        """The functions that the rounds of the second part have awaited."""
        self._seen: set[int] = set()
        self._awaited: set[tuple[int, float | None]] = set()
        """Each task's number and `not_before`. A snooze changes the latter, and so ends the wait for the task."""
        self._newest: int | None = None
        """The newest awaited task that was active. While it still is, the other tasks need not be read."""

    def include_delayed(self, lineage: Lineage, settle_s: float) -> None:
        """Begin the second part, or begin it again. A delayed task gets `settle_s` to finish, even past the limit."""
        self._lineage, self._settle_s, self._rounds = lineage, settle_s, 0
        self._functions.clear()
        self._seen = {number for number, _ in self._awaited}

    def allow_for_fault(self, at_s: float, until_s: float, never_postponed: Collection[str]) -> None:
        """Wait until `until_s` if need be, and also for delayed tasks whose `enqueue` this fault may have postponed."""
        self._fault_s, self.end_s = min(self._fault_s, at_s), max(self.end_s, until_s)
        self._never_postponed = never_postponed

    def continues(self, now_s: float) -> bool:
        try:
            active = self._active_in(self._statuses(now_s, only=self._newest)) if self._newest is not None else []
            if not active:
                statuses = self._statuses(now_s)
                while not (active := self._active_in(statuses)):
                    if not self._begin_round(statuses):
                        return False
        except PalmError:  # `notes` reports it
            return False
        newest = max(active)
        self._newest = newest.number
        self.pause_s = POLL_INTERVAL_NS / NANOSECONDS
        if self._lineage is not None and newest.state == "scheduled" and newest.due_at is not None:
            self.pause_s = max(self.pause_s, newest.due_at - now_s)
        return now_s < self.end_s - 0.001  # the world may round the time

    def notes(self, now_s: float) -> list[str]:
        """Return a note on the unfinished tasks, if there are any."""
        try:
            return self._describe_unfinished(now_s)
        except PalmError as error:
            return [f"tasks may be unfinished, because the journal could not be read at the end: {error}"]

    def _describe_unfinished(self, now_s: float) -> list[str]:
        counts = Counter(self._statuses(now_s).values())
        if not counts:
            return []
        tasks = "1 task was" if counts.total() == 1 else f"{counts.total()} tasks were"
        reasons = ", ".join(f"{counts[status]} {status.value}" for status in Status if counts[status])
        return [f"{tasks} unfinished when the checks ran: {reasons}"]

    def _begin_round(self, statuses: Mapping[_Task, Status]) -> bool:
        """Choose the next tasks to wait for, or return False if the wait is over."""
        self._rounds += 1
        new = {task: status for task, status in statuses.items() if task.number not in self._seen}
        if self._lineage is None:
            tasks = [task for task, status in new.items() if status in (*_ACTIVE, Status.BLOCKED)]
            tasks = [task for task in tasks if self._rounds <= (1 if task.is_firing else ROUNDS)]
            self._seen.update(task.number for task in new)
        else:
            tasks = self._finite_tasks(new, self._lineage)
        self._awaited.update((task.number, task.not_before) for task in tasks)
        return bool(tasks)

    def _finite_tasks(self, new: Mapping[_Task, Status], lineage: Lineage) -> list[_Task]:
        schedules = {name for (name,) in self._query("SELECT name FROM palm_schedules")} if new else ()
        self._seen.update(task.number for task in new if task.is_snoozed and task.state != "running")
        tasks = [
            task
            for task, status in new.items()
            if status in (*_ACTIVE, Status.BLOCKED, Status.DELAYED)
            and task.number not in self._seen
            and not (task.is_firing or lineage.is_recurring(task.id, schedules))
        ]
        self._seen.update(task.number for task in tasks)
        self._functions.update(task.function for task in tasks)
        # A chain without a cycle has another function in each round. This ends the cycles that the lineage misses.
        return tasks if len(self._functions) >= self._rounds else []

    def _active_in(self, statuses: Mapping[_Task, Status]) -> list[_Task]:
        """Return the awaited tasks that are running, can run, or are due in time."""
        return [
            task
            for task, status in statuses.items()
            if (task.number, task.not_before) in self._awaited
            and (status in _ACTIVE or (status is Status.DELAYED and self._accept_delay(task)))
        ]

    def _accept_delay(self, task: _Task) -> bool:
        """Return whether a task's first delay ends in time, and if so, make time for the task."""
        if self._lineage is None or task.due_at is None:
            return False
        if task.due_at >= self._limit_s:
            postponed_s = 0 if task.function in self._never_postponed else task.enqueued_at - self._fault_s
            if task.due_at - postponed_s >= self._limit_s:
                self.late.add(task.function)
                return False
            self.postponed.add(task.function)
        self.delayed.add(task.function)
        self.end_s = max(self.end_s, task.due_at + self._settle_s)
        return True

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
        return Status.RETRY if task.due_at < self.end_s else Status.LATE_RETRY

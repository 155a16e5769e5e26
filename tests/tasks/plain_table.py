"""The tasks of one namespace as a plain list, with the rules that the journal's SQL must follow."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import combinations
from math import inf
from typing import Any, NamedTuple

import palm
from tests.support.rare_states import reach

MAX_CRASHES, MAX_SHARED_CRASHES, SUSPECT_CRASHES, SUSPECT_TURN_S = 5, 10, 2, 10
PUBLIC_STATES = {"scheduled": "waiting", "ready": "waiting", "suspect": "waiting", "cancelled": "failed"}


class Try(NamedTuple):
    at: float
    instance: str
    error: type | None
    started_at: float | None


@dataclass(eq=False)
class Task:
    id: str
    route: tuple[str, ...]
    payload: bytes
    enqueued_at: float
    priority: int = 0
    keep_s: float = inf
    headers: dict[str, str] = field(default_factory=dict)
    key: str | None = None
    limit: int | None = None
    is_ordered: bool = True
    unique: str | None = None
    """Set only if the task can absorb others."""
    parents: list[Task] = field(default_factory=list)
    when: str = "done"
    due_at: float = 0
    start_by: float | None = None

    state: str = "scheduled"
    is_blocked: bool = False
    is_parked: bool = False
    """Whether it has freed its key's slot until it is due."""
    is_undecided: bool = False
    """Whether it has a `when`, and its parents have yet to end."""
    is_deleted: bool = False
    is_snoozed: bool = False
    """Whether it has snoozed, and has not been ready since."""
    resumed_due_at: float | None = None
    """The due time of its last snooze."""
    has_used_turn: bool = False
    """Whether it has been claimed since it was last unblocked."""
    visiting: str | None = None
    """The server of a later stage, while its dispatchers have the task."""
    stage: int = 0
    inputs: tuple[bytes, ...] = ()
    """The results of the stage before `stage`."""
    replay_from: str = "start"
    attempts: int = 0
    failed_tries: int = 0
    crashes: int = 0
    dispatcher: str = ""
    claim: Any = None
    """The claim whose function has not returned."""
    started_at: float | None = None
    finished_at: float | None = None
    error: type | None = None
    results: tuple[bytes, ...] | None = None
    may_drop_results: bool = False
    """Whether they come from a stage that has succeeded after a cancellation, and is not at-most-once."""
    restarts: bool = False
    """Whether its last replay was asked to start from the first stage."""
    tries: list[Try] = field(default_factory=list)
    progress: tuple[int, Any] | None = None
    """The stage that has set the value, and the value."""
    progress_input: tuple[bytes, ...] = ()

    @property
    def home(self) -> str:
        return self.route[0].partition(".")[0]

    @property
    def server(self) -> str:
        return self.visiting or self.home

    @property
    def lane(self) -> tuple:
        return self.route, self.priority, self.stage, self.stage > 0 and len(self.inputs) > 1

    @property
    def public_state(self) -> str:
        return PUBLIC_STATES.get(self.state, self.state)

    @property
    def is_unfinished(self) -> bool:
        return self.finished_at is None

    @property
    def has_ended(self) -> bool:
        """Whether it has finished, and its function has returned."""
        return not self.is_unfinished and not self.claim

    @property
    def waits_for_parents(self) -> bool:
        needs_success = self.when == "done" and any(parent.state != "done" for parent in self.parents)
        return needs_success or self.is_undecided

    @property
    def ready_at(self) -> float:
        return max(self.due_at, self.enqueued_at)

    @property
    def input(self) -> tuple[bytes, ...]:
        return self.inputs if self.stage else (self.payload,)

    @property
    def checkpoint(self) -> Any:
        """The progress, if the same stage has set it for the same input. Parts do not share one."""
        if self.progress is None or self.progress[0] != self.stage or len(self.input) > 1:
            return None
        if self.stage:
            reach("a later stage finds its checkpoint" if self.progress_input == self.input else "an input has changed")
        return self.progress[1] if self.progress_input == self.input else None

    @property
    def kept_until(self) -> float:
        return inf if self.is_unfinished else self.finished_at + self.keep_s

    def passes(self, target: str) -> bool:
        """Whether the route has this server, function or `server.function`."""
        return not target or any(target in (stage, *stage.split(".")) for stage in self.route)

    def is_at(self, function: str) -> bool:
        """Whether it waits, runs or has failed at this function or `server.function`, or is done and had it."""
        stages = self.route if self.state == "done" else [self.route[self.stage]]
        return not function or any(function in (stage, stage.partition(".")[2]) for stage in stages)

    @property
    def is_conditional(self) -> bool:
        return self.when != "done" or any(parent.is_conditional for parent in self.parents)

    def go_to_stage(self, stage: int, inputs: tuple[bytes, ...], is_once: bool) -> None:
        self.stage, self.inputs, self.failed_tries, self.crashes, self.start_by = stage, inputs, 0, 0, None
        if is_once:
            self.replay_from = "stage"


class PlainTable:
    def __init__(self) -> None:
        self.now = 0.0
        self.tasks: list[Task] = []
        self.paused: set[str] = set()
        self.failures: list[str] = []
        """The id of each task that has ended as failed, once for each time."""
        self.lanes_claimed_in_batches: set[tuple] = set()
        self.snooze_turns: Counter[tuple] = Counter()
        """For each lane, the claims of fresh tasks less the snoozed tasks that have overtaken others."""

    # -- queries ------------------------------------------------------------------------------------------------------

    def exists(self, task: Task) -> bool:
        if task.is_deleted or task.kept_until > self.now:
            return not task.is_deleted
        is_needed = any(task in other.parents and other.is_unfinished for other in self.tasks)
        if is_needed:
            reach("a task is kept for its dependent")
        return is_needed

    def existing(self, state: str | None = None, server: str | None = None, function: str = "") -> list[Task]:
        matching = (task for task in self.tasks if state in (None, task.public_state) and server in (None, task.home))
        return [task for task in matching if task.is_at(function) and self.exists(task)]

    def find(self, id: str | None) -> Task | None:
        return next((task for task in self.tasks if task.id == id and self.exists(task)), None)

    def is_paused(self, task: Task) -> bool:
        stages = task.route[task.stage :] if task.lane[-1] else [task.route[task.stage]]  # parts are sent as messages
        return any(target in ("", stage, stage.partition(".")[0]) for target in self.paused for stage in stages)

    def is_late(self, task: Task) -> bool:
        return task.state in ("scheduled", "ready") and not task.crashes and (task.start_by or inf) <= self.now

    def absorbing(self, new: Task, unique: str) -> list[Task]:
        """Return the newest of the tasks that can stand for a new one."""
        same = unique, new.route, new.payload, new.headers
        twins = [task for task in self.tasks if (task.unique, task.route, task.payload, task.headers) == same]
        twins = [task for task in twins if task.is_unfinished and task.started_at is None]
        return [task for task in twins if task.enqueued_at == twins[-1].enqueued_at]

    def oldest_wait_s(self, server: str) -> float:
        waiting = [task for task in self.tasks if task.server == server and task.state in ("ready", "scheduled")]
        free = [task for task in waiting if not (task.is_blocked or task.claim or self.is_paused(task))]
        return round(max([0, *(self.now - task.ready_at for task in free)]), 1)

    def counts(self, server: str) -> Counter[str]:
        counts = Counter[str]()
        for task in self.tasks:
            if task.server != server or task.is_deleted or task.kept_until <= self.now:
                continue
            if task.state == "scheduled" and (task.is_blocked or task.due_at > self.now):
                counts["delayed"] += 1
            elif task.state == "cancelled":
                counts["cancelled"] += 1
            else:
                counts[task.public_state] += 1
        return counts

    def is_compensated(self, step: Task) -> bool:
        refunds = [task for task in self.tasks if task.when == "failed" and step in task.parents and self.exists(task)]
        return any(task.state != "cancelled" or task.started_at for task in refunds)

    # -- changes ------------------------------------------------------------------------------------------------------

    def finish(self, task: Task, error: type | None) -> None:
        task.state = {None: "done", palm.JobCancelled: "cancelled"}.get(error, "failed")
        task.error, task.finished_at, task.visiting, task.is_blocked = error, self.now, None, False
        task.is_snoozed = task.is_parked = False
        if task.state == "failed":
            self.failures.append(task.id)

    def record_try(self, task: Task, error: type, instance: str = "") -> None:
        task.tries.append(Try(self.now, instance or task.dispatcher, error, task.started_at))

    def cancel(self, task: Task) -> None:
        if task.state == "running":
            self.record_try(task, palm.JobCancelled)
        self.finish(task, palm.JobCancelled)

    def delete(self, task: Task) -> None:
        task.is_deleted = True
        if task.is_unfinished:
            self.finish(task, palm.JobCancelled)

    def with_dependents(self, tasks: list[Task]) -> list[Task]:
        """Return these tasks, and those that a replay revives with them."""
        found = list(tasks)
        for task in self.tasks:
            has_failed = task.error is palm.DependencyFailed and self.exists(task)
            if has_failed and task not in found and any(parent in found for parent in task.parents):
                found.append(task)
        return found

    def replay(self, tasks: list[Task], *, resume: bool, is_by_id: bool) -> int:
        """Queue the tasks and their dependents, and return how many have no parent that stays failed."""
        queued, able_to_run = [], []
        for task in sorted(self.with_dependents(tasks), key=self.tasks.index):
            parents = task.parents if task.when == "done" else []
            can_run = all(parent in able_to_run or parent.public_state != "failed" for parent in parents)
            if any(parent in queued for parent in parents) or (task in tasks and (can_run or is_by_id)):
                queued.append(task)
                able_to_run += [task] * can_run
        for task in queued:
            if task in tasks:
                task.start_by, task.due_at = None, self.now
            task.state, task.is_blocked, task.error, task.finished_at = "scheduled", True, None, None
            task.failed_tries = task.crashes = 0
            task.restarts = not resume
            if task.may_drop_results and not resume:
                task.results = None
            if task.replay_from == "start" and not resume:
                task.stage = 0
            elif task.stage and not resume:
                reach("a replay resumes after an at-most-once stage")
            if task.results is not None:
                reach("a replay finds a late result")
                self.finish(task, None)
        return len(able_to_run)

    def start(self, task: Task, dispatcher: str, claim: object) -> None:
        task.state, task.started_at, task.dispatcher, task.claim = "running", self.now, dispatcher, claim
        task.attempts += 1
        task.restarts = False
        task.has_used_turn = True

    def undo_start(self, task: Task) -> None:
        task.state = "ready"
        task.attempts -= 1
        if not task.attempts and not task.stage and task.progress is None:
            task.started_at, task.has_used_turn = None, False

    def crash(self, task: Task, *, is_shared: bool) -> None:
        self.record_try(task, palm.FateUnknown)
        task.crashes += 1
        if task.crashes >= (MAX_SHARED_CRASHES if is_shared else MAX_CRASHES):
            reach("a task is dead-lettered beside others" if is_shared else "a task is dead-lettered alone")
            self.finish(task, palm.DeadLettered)
        else:
            task.state = "suspect" if task.crashes >= SUSPECT_CRASHES else "ready"

    def release_suspect(self, server: str) -> None:
        """Let the oldest suspect run, unless another has just had its turn."""
        suspects = [task for task in self.tasks if task.server == server and task.crashes >= SUSPECT_CRASHES]
        suspects = [task for task in suspects if not self.is_paused(task)]
        turns = [max(task.due_at, task.started_at) for task in suspects if task.state in ("ready", "running")]
        first = next((task for task in suspects if task.state == "suspect"), None)
        if first and max(turns, default=0) <= self.now - SUSPECT_TURN_S:
            first.state, first.due_at = "ready", self.now
        elif first:
            reach("a suspect waits for another")

    # -- what follows from a change -----------------------------------------------------------------------------------

    def fail_dependents(self) -> None:
        """One pass is enough, because a task depends only on older ones."""
        for task in self.tasks:
            has_failure = any(parent.public_state == "failed" for parent in task.parents)
            if task.is_unfinished and task.when == "done" and has_failure:
                self.finish(task, palm.DependencyFailed)
            elif task.is_unfinished and task.is_undecided:
                if all(parent.has_ended for parent in task.parents):
                    self.decide(task, has_failure)
                elif not any(parent.is_unfinished for parent in task.parents):
                    reach("a condition waits for a function to return")

    def decide(self, task: Task, has_failure: bool) -> None:
        task.is_undecided = False
        if any(parent.is_deleted for parent in task.parents):
            reach("a deleted parent decides a condition")
        if has_failure:
            reach("a task runs after a failure")
        elif task.when == "failed":
            reach("a task is done without running")
            task.results = ()
            self.finish(task, None)

    def expire(self) -> None:
        self.fail_dependents()
        for task in filter(self.is_late, self.tasks):
            self.finish(task, palm.DeadlineExpired)
        self.fail_dependents()

    def unblock(self, still_blocked: set[str], still_scheduled: set[str]) -> None:
        """Unblock the tasks whose turn it is. If the rules leave a choice, follow the journal's `still_blocked`."""
        self._park_and_requeue(still_blocked, still_scheduled)
        keys_in_demand = set[str | None]()
        for task in self.tasks:
            if task.is_blocked:
                if task.waits_for_parents or task.key in keys_in_demand or not self._has_turn(task, still_blocked):
                    keys_in_demand |= {task.key} - {None}
                else:
                    task.is_blocked = task.has_used_turn = False
                    task.due_at = max(task.due_at, self.now)
            if task.state == "scheduled" and not (task.is_blocked or task.is_snoozed) and task.due_at <= self.now:
                task.state = "ready"

    def _park_and_requeue(self, still_blocked: set[str], still_scheduled: set[str]) -> None:
        """A slot may have been passed on before a parked task was due, so follow the journal for keys that have one."""
        unordered = [task for task in self.tasks if not task.is_ordered]
        for task in unordered:
            if task.is_blocked and not task.waits_for_parents and task.due_at > self.now:
                reach("a task frees its slot for a delay after its parents" if task.parents else "a task is parked")
                task.is_blocked, task.is_parked = False, True
            elif task.is_parked and task.due_at <= self.now and not (task.is_snoozed and task.id in still_scheduled):
                task.is_blocked, task.is_parked, task.is_snoozed = True, False, False
                if task.id in still_blocked:
                    reach("a parked task has to wait for a slot")
        for task in self.tasks:
            if task.is_blocked and task.id not in still_blocked and task.key in {one.key for one in unordered}:
                earlier = [other for other in self.tasks[: self.tasks.index(task)] if other.key == task.key]
                is_passed = [other.is_blocked and other.is_ordered and not other.started_at for other in earlier]
                assert not task.waits_for_parents and not any(is_passed) and self._has_slot(task), task.id
                task.is_blocked = task.has_used_turn = False
                task.due_at = max(task.due_at, self.now)

    def wake_snoozed(self, still_scheduled: set[str]) -> None:
        """Queue each snoozed task whose lane has no task that was ready before it, or that has a turn. Several may be
        queued together, so follow the journal's `still_scheduled` in that.
        """
        due = [task for task in self.tasks if task.is_snoozed and task.due_at <= self.now]
        woken = [task for task in due if task.id not in still_scheduled]
        with_turn = set()
        for task in woken:
            task.resumed_due_at = task.due_at
            if self._has_task_ahead(task):
                reach("a snoozed task takes a turn")
                assert self.snooze_turns[task.lane], f"{task.id} has overtaken others without a turn"
                self.snooze_turns[task.lane] -= 1
                with_turn.add(task.id)
        for older, newer in combinations(woken, 2):
            if (older.server, older.lane) == (newer.server, newer.lane) and older.due_at > newer.due_at:
                # Two dispatchers can each give a turn before either task is claimed.
                start_together = older.lane in self.lanes_claimed_in_batches or older.id in with_turn
                assert start_together, f"{older.id} will overtake {newer.id}"
        for task in woken:
            task.state, task.is_snoozed = "ready", False
        for task in due:
            if task.is_snoozed:
                reach("a snoozed task waits behind others")
                assert self._has_task_ahead(task), f"{task.id} waits for nothing"

    def _has_task_ahead(self, task: Task) -> bool:
        same_lane = [other for other in self.tasks if (other.server, other.lane) == (task.server, task.lane)]
        return any(other.state == "ready" and not other.claim and other.ready_at < task.due_at for other in same_lane)

    def _unblocked_with(self, key: str | None) -> list[Task]:
        same_key = [task for task in self.tasks if task.key == key]
        return [task for task in same_key if task.is_unfinished and not (task.is_blocked or task.is_parked)]

    def _has_slot(self, task: Task) -> bool:
        running = [other for other in self.tasks if other.key == task.key and other.claim]
        occupants = {*self._unblocked_with(task.key), *running}
        return not task.claim and len(occupants) < min(one.limit or 1 for one in (task, *occupants))

    def _has_turn(self, task: Task, still_blocked: set[str]) -> bool:
        if task.key is None:
            return True
        if not self._has_slot(task):
            return False
        unclaimed = [other for other in self._unblocked_with(task.key) if not other.has_used_turn]
        # The journal unblocks several tasks at once only if their limits do not fall.
        unclaimed = [other for other in unclaimed if other.is_ordered or (other.limit or 1) > (task.limit or 1)]
        if any(other.started_at is None and _could_overtake(task, other, self.now) for other in unclaimed):
            reach("a task waits so as not to overtake")
            return False
        return not unclaimed or task.id not in still_blocked


def _could_overtake(task: Task, earlier: Task, now: float) -> bool:
    is_same_queue = (task.route, task.priority) == (earlier.route, earlier.priority)
    return not is_same_queue or earlier.due_at > max(now, task.due_at) or earlier.unique is not None

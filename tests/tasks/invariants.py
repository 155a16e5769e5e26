"""The guarantees of tasks, as checks of a history. The model and the soak test share them.

A fault excuses only what it can cause, and only for as long as the manual allows.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import combinations, pairwise
from math import inf
from typing import Any, NamedTuple

import palm
from tests.support.rare_states import reach
from tests.tasks.workload import SLOTS

LEASE_S = 3.0
RECOVERY_S_AFTER = {"kill": 12, "drain": 8, "freeze": 5, "journal": 5, "rollback": 5, "registry": 0}
"""How long after each kind of fault its tasks may still be waiting for a takeover."""

RECOVERY_S = 45.0
"""The same for any overlap of faults."""

RETRY_S = 12.0
"""The workload's longest backoff, plus the 10 s for which a worker whose function keeps raising leaves retries."""

PROGRESS_S = 2.0
"""How long a value of `set_progress` may take to become visible."""


class Order(NamedTuple):
    """An enqueued task. `route` is a list of `server.function`."""

    route: list[str]
    key: str | None = None
    parents: tuple[str, ...] = ()
    limit: int = 1


class Report(NamedTuple):
    """A call of `set_progress`. The first item of `value` names the run."""

    at: float
    value: list[str]


@dataclass
class Run:
    """One call of a function. `row` is the task's `(state, attempts, started_at)` on entry, if it is known."""

    task: str
    stage: int
    function: str
    is_own: bool
    caller: str
    process: str
    worker: Any
    start: float
    row: tuple[Any, ...] | None = None
    end: float = inf
    has_finished: bool = False
    checkpoint: list[str] | None = None
    reports: list[Report] = field(default_factory=list)


class Fault(NamedTuple):
    """`kind` is "kill", "drain", "freeze", "registry", "journal" or "rollback". A `worker` of None means all."""

    kind: str
    worker: Any
    start: float
    end: float


class Sample(NamedTuple):
    """The journal's tasks at one moment, the paused targets, and the server of each worker that is serving."""

    at: float
    tasks: dict[str, palm.TaskInfo]
    paused: list[str]
    workers: dict[Any, str]


@dataclass
class History:
    orders: dict[str, Order] = field(default_factory=dict)
    runs: dict[str, Run] = field(default_factory=dict)
    faults: list[Fault] = field(default_factory=list)
    operations: dict[str, list[tuple[str, float]]] = field(default_factory=lambda: defaultdict(list))
    """For each task, when it was cancelled or deleted, and when its replay was requested."""
    done_at: dict[str, float] = field(default_factory=dict)
    missing: list[tuple[str, str, float]] = field(default_factory=list)
    absorbed: list[tuple[str, float]] = field(default_factory=list)
    """The tasks that `enqueue` has returned because of `unique`, and when it was called."""
    reached: set[str] = field(default_factory=set)
    lag_s: float = 0.0
    """How much longer a worker may take to act, because its journal is far away."""

    def reach(self, state: str) -> None:
        """Count a rare state once for this history, however often it is checked."""
        if state not in self.reached:
            self.reached.add(state)
            reach(state)

    def add(self, event: str, at: float, **fields: Any) -> None:
        """Record a line of the workload's log."""
        if event == "enter":
            self.runs[fields.pop("run")] = Run(start=at, **{name: fields[name] for name in fields if name != "run"})
        elif event == "exit" and (run := self.runs[fields["run"]]).end == inf:
            run.end, run.has_finished = at, fields["has_finished"]
        elif event == "missing":
            self.missing.append((fields["task"], fields["parent"], at))
        elif event == "progress":
            self.runs[fields["value"][0]].reports.append(Report(at, fields["value"]))

    def end_process(self, process: str, at: float) -> None:
        for run in self.runs.values():
            if run.process == process:
                run.end = min(run.end, at)

    def observe(self, tasks: dict[str, palm.TaskInfo]) -> None:
        self.done_at.update({id: info.finished_at for id, info in tasks.items() if info.state == "done"})

    # -- safety -------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        self.check_claims()
        self.check_late_starts()
        self.check_overlaps()
        self.check_limits()
        self.check_order()
        self.check_stages()
        self.check_parents()
        self.check_checkpoints()

    def check_claims(self) -> None:
        """Each start has the current claim and the task's identity, and each claim starts at most once."""
        seen = set()
        for run in self._task_runs():
            assert run.is_own, f"{run} lacks its task's id or headers"
            order = self.orders.get(run.task)
            assert not order or run.caller == order.route[0].partition(".")[0], f"{run} has the wrong caller"
            if run.row is not None and not self._may_have_lost_claim(run):
                # The row is read with uncommitted changes, and an operation is recorded only when it has returned.
                # Limit in docs/tasks.md: "A running task is only asked to stop, and a stage that was already claimed
                # can still start within 3 s."
                is_ending = self._did(run.task, ("cancel", "delete"), run.start - LEASE_S, run.start + 0.01)
                assert run.row[0] == "running" or is_ending, f"started without a claim: {run}"
                assert (run.task, run.stage, run.row) not in seen, f"one claim started twice: {run}"
                seen.add((run.task, run.stage, run.row))

    def check_late_starts(self) -> None:
        """Nothing starts after its task is done, or more than a lease after it was cancelled."""
        for run in self._task_runs():
            done_at = self.done_at.get(run.task, inf)
            assert run.start <= done_at or self.may_be_lost(done_at), f"started after it was done: {run}"
            for name, at in self.operations[run.task]:
                # Limit in docs/tasks.md: "A running task is only asked to stop, and a stage that was already claimed
                # can still start within 3 s."
                is_late = name != "replay" and run.start > at + LEASE_S and not self.may_be_lost(at)
                assert not is_late or self._replayed(run.task, at, run.start), f"started after {name}: {run}"

    def check_overlaps(self) -> None:
        """Two runs of one task overlap only if the earlier one may have been taken over."""
        for runs in self._runs_by_task().values():
            for first, second in combinations(runs, 2):
                assert first.end <= second.start or self._may_be_taken_over(first, second.start), (
                    f"overlap: {first} and {second}"
                )

    def check_limits(self) -> None:
        """A task starts only if its key or schedule has a slot for it, under its own limit and those of the others."""
        for key, runs in self._runs_by_key().items():
            for run in runs:
                if not self._may_have_lost_claim(run):
                    tasks = self._occupants(runs, run.start) | {run.task}
                    limits = [self._order(task).limit for task in tasks]
                    assert len(tasks) <= min(limits), f"{run} started while {key} was taken by {sorted(tasks)}"
                    if len(tasks) == min(limits) > 1:
                        self.reach("a key is at its limit")
                    if len(set(limits)) > 1:
                        self.reach("tasks with different limits run together")

    def _occupants(self, runs: list[Run], at: float) -> set[str]:
        """Return the tasks whose functions are running at that time, or that are between two stages or tries."""
        running = {run.task for run in runs if run.start < at < run.end and not self._may_be_taken_over(run, at)}
        for task in {run.task for run in runs}:
            for first, second in pairwise(run for run in runs if run.task == task):
                is_same_life = not self._replayed(task, first.start - LEASE_S, second.start)
                # A rollback can revive a task that had ended, and that had given up its slot.
                # Limit in docs/guarantees.md: "A task's stage runs again if its claim or its outcome was
                # lost, even if it is `at_most_once` or has a key."
                is_revived = self._had("rollback", None, first.start - LEASE_S, second.start)
                if first.start < at < second.start and is_same_life and not is_revived:
                    running.add(task)
        return running

    def check_order(self) -> None:
        """The tasks of a key start in the order in which they were enqueued, and after their parents are done. With a
        limit, the order is that of their claims, which the model checks.
        """
        position = {name: index for index, name in enumerate(self.orders)}
        for key, runs in self._runs_by_key().items():
            # Limit in docs/tasks.md: "A replayed task can run after later tasks of its key."
            runs = [run for run in runs if run.task in position and not self._replayed(run.task, 0, run.start)]
            for first, second in pairwise(runs):
                # Limit in docs/tasks.md: "Tasks are claimed in order, but one can start after a later
                # one if their key has a `limit`, or if a fault delays its worker."
                may_overlap = min(self.orders[first.task].limit, self.orders[second.task].limit) > 1
                is_in_order = position[first.task] <= position[second.task] or may_overlap
                assert is_in_order or self._may_have_lost_claim(first), f"{key}: {first} before {second}"
        for run in self._task_runs():
            for parent in self.orders[run.task].parents if run.task in self.orders else ():
                finished = [other.end for other in self._task_runs() if other.task == parent and other.has_finished]
                assert min(finished, default=inf) <= run.start, f"started before {parent} was done: {run}"

    def check_stages(self) -> None:
        """A committed stage is repeated only in a replay, and a finished at-most-once stage never is."""
        for first, second in combinations(self._task_runs(), 2):
            if first.task != second.task or self._may_have_lost_claim(first):
                continue
            if first.stage > second.stage:
                assert self._replayed(first.task, first.start - LEASE_S, second.start), (
                    f"committed stage ran again: {second}"
                )
            elif first.stage == second.stage and first.function == "once":
                # Limit in docs/reference/tasks.md: "If False, replay the task even if it was compensated, or if its
                # failed stage may have had its effect."
                is_known = first.has_finished and not self._was_disturbed(
                    first.worker, first.start, first.end + 1 + self.lag_s
                )
                is_replay = self._replayed(first.task, first.start - LEASE_S, second.start)
                assert is_replay and not is_known, f"at-most-once stage ran again: {second}"

    def check_parents(self) -> None:
        """A task can read its parents, unless one of the two was deleted, or it has failed before or was taken over."""
        for task, parent, at in self.missing:
            run = [run for run in self._runs_by_task()[task] if run.start <= at][-1]
            # Limit in docs/tasks.md: "A replay, or a function that is still running, may then find them
            # gone."
            is_excused = self.operations[task] or self._did(parent, ("delete",), 0, at + LEASE_S)
            is_excused = is_excused or self._replayed(task, 0, at) or self._may_be_taken_over(run, at)
            assert is_excused, f"{task} could not read its parent {parent}"

    def check_checkpoints(self) -> None:
        """A try starts with a value of its own stage. If the try before it ended in peace, that is its last value."""
        for runs in self._runs_by_task().values():
            for index, run in enumerate(runs):
                values = [report.value for one in runs[:index] if one.stage == run.stage for report in one.reports]
                assert run.checkpoint in (None, *values), f"started with a foreign checkpoint: {run}"
                last = runs[index - 1]
                if index and last.stage == run.stage and last.reports:
                    # Limit in docs/tasks.md: "Only the latest value is stored, twice a second, so a tight loop is
                    # cheap, and a crash can lose the last second."
                    # Limit in docs/tasks.md: "Progress that was not stored yet is lost in a stop, a
                    # freeze or an outage of the journal, too."
                    was_disturbed = self._was_disturbed(last.worker, last.start - LEASE_S, run.start)
                    assert was_disturbed or run.checkpoint == last.reports[-1].value, f"lost its checkpoint: {run}"
                    self.reach("a try starts with a checkpoint")

    def check_reports(self, sample: Sample) -> None:
        """A task shows its latest progress in time, and never a value that was set after a later try had started."""
        for id, runs in self._runs_by_task().items():
            if id not in sample.tasks:
                continue
            shown = sample.tasks[id].progress
            for run, later in pairwise(runs):
                stale = [report.value for report in run.reports if report.at > later.start]
                if stale and not self._may_have_lost_claim(later):
                    self.reach("a worker that was taken over sets progress")
                    assert shown not in stale, f"overwritten by a worker that was taken over: {run}"
            reports = runs[-1].reports
            if reports and reports[-1].at < sample.at - PROGRESS_S - self.lag_s:
                # Limit in docs/tasks.md: "Progress that was not stored yet is lost in a stop, a freeze
                # or an outage of the journal, too."
                was_disturbed = self._was_disturbed(
                    runs[-1].worker, runs[-1].start - LEASE_S, reports[-1].at + PROGRESS_S + self.lag_s
                )
                assert was_disturbed or shown == reports[-1].value, f"{id} shows {shown}, and not {reports[-1]}"

    def check_absorbed(self) -> None:
        """Once all tasks have ended, each `enqueue` that added nothing has been followed by a start."""
        for task, at in self.absorbed:
            starts = [run.start for run in self._runs_by_task()[task] if run.stage == 0]
            # Limit in docs/tasks.md: "Otherwise it adds a task, so a start follows every change unless you cancel it."
            is_excused = self._did(task, ("cancel", "delete"), at, inf) or self.may_be_lost(at)
            assert is_excused or max(starts, default=-inf) >= at, f"{task} absorbed a change, and did not start"

    def check_outcome(self, info: palm.TaskInfo, result: dict | None) -> None:
        """A task has ended. If it is done, each of its stages has run. `FateUnknown` implies a free slot."""
        assert info.state in ("done", "failed"), f"never ended: {info}"
        runs, stages = [run for run in self._task_runs() if run.task == info.id], range(info.route.count("->") + 1)
        if info.state == "done":
            assert {run.stage for run in runs if run.has_finished} == set(stages), f"done without running: {info}"
            assert result is None or (result["name"], result["done"]) == (info.id, [*stages]), f"{info} has {result}"
        elif isinstance(info.error, palm.FateUnknown):
            crashed_at = [one.started_at for one in info.tries if isinstance(one.error, palm.FateUnknown)]
            # Limit in docs/tasks.md: "After a crash or a takeover, it therefore runs regardless of
            # `expires`, or fails with `FateUnknown` if it is `at_most_once`, even if its function had not begun."
            was_starting = any(at and self._was_disturbed(None, at, at + 1 + self.lag_s) for at in crashed_at)
            assert was_starting or any(run.function == "once" for run in runs), f"failed while it waited: {info}"

    # -- liveness -----------------------------------------------------------------------------------------------------

    def check_progress(self, before: Sample, after: Sample) -> None:
        """Without faults, `running` means executing, and no eligible task waits beside a free slot."""
        if self._recovered_at(after.at) >= before.at:
            return
        active = [run for run in self.runs.values() if run.start <= after.at and run.end >= before.at]
        self._check_free_slots(before, after, {run.task for run in active})
        for id, info in after.tasks.items():
            if before.tasks.get(id) != info or any(run.task == id for run in active):
                continue
            assert info.state != "running", f"shown as running, but not executing: {info}"
            is_paused = any(target in info.route for target in before.paused + after.paused)
            if info.state != "waiting" or info.is_blocked or info.due_at or is_paused or id not in self.orders:
                continue
            if any(isinstance(one.error, palm.HandlerFailed) and one.at > before.at - RETRY_S for one in info.tries):
                continue
            for worker, server in after.workers.items() & before.workers.items():
                busy = [run.function for run in active if run.worker == worker]
                stages = [stage.split(".") for stage in self.orders[id].route]
                others = [w for w, name in after.workers.items() if name != server]
                is_free = all(
                    _has_slot(busy, function)
                    if name == server
                    else any(_has_slot([run.function for run in active if run.worker == w], function) for w in others)
                    for name, function in stages
                )
                assert not is_free, f"waits beside the idle worker {worker}: {info}"

    def _check_free_slots(self, before: Sample, after: Sample, running: set[str]) -> None:
        """The oldest blocked task of a key does not wait beside a free slot, once the others have started."""
        for key in {order.key for order in self.orders.values()} - {None}:
            ids = [id for id, order in self.orders.items() if order.key == key]
            if any(before.tasks.get(id) != after.tasks.get(id) for id in ids):
                continue
            unfinished = [after.tasks[id] for id in ids if id in after.tasks and not after.tasks[id].finished_at]
            first = next((info.id for info in unfinished if info.is_blocked), None)
            if first is None or self.orders[first].parents or first in running:
                continue
            unblocked = [info for info in unfinished if not info.is_blocked]
            occupants = {info.id for info in unblocked} | running.intersection(ids)
            if len(occupants) > max(1, len(unblocked)):
                self.reach("a function of an ended task holds one of several slots")
            is_full = len(occupants) >= min(self.orders[id].limit for id in (first, *occupants))
            assert is_full or not all(info.started_at for info in unblocked), f"{first} waits beside a free slot"

    def check_holders(self, before: Sample, after: Sample, named_keys: set[str | None]) -> None:
        """Without faults, a function is named if it runs while a task waits for its key."""
        if self._recovered_at(after.at) >= before.at:
            return
        wanted = {info.key for id, info in after.tasks.items() if info.is_blocked and before.tasks.get(id) == info}
        for run in self._task_runs():
            key = self.orders[run.task].key if run.task in self.orders else None
            if key and key in wanted and run.start <= before.at and run.end > after.at:
                assert key in named_keys or self._may_be_taken_over(run, after.at), f"blocks its key unnoticed: {run}"

    # -- helpers ------------------------------------------------------------------------------------------------------

    def _task_runs(self) -> list[Run]:
        return sorted((run for run in self.runs.values() if run.task != "call"), key=lambda run: run.start)

    def _order(self, task: str) -> Order:
        """Return a task's order. The tasks of a schedule have its name as their key."""
        return self.orders.get(task) or Order([], task.partition("@")[0])

    def _runs_by_task(self) -> dict[str, list[Run]]:
        groups = defaultdict(list)
        for run in self._task_runs():
            groups[run.task].append(run)
        return groups

    def _runs_by_key(self) -> dict[str, list[Run]]:
        groups = defaultdict(list)
        for run in self._task_runs():
            if key := self._order(run.task).key:
                groups[key].append(run)
        return groups

    def may_be_lost(self, at: float) -> bool:
        """Whether the journal may have lost a commit that was made, or acknowledged, at about that time."""
        # Limit in docs/guarantees.md: "A lost enqueue, retry or cancellation stays lost."
        return self._had("rollback", None, at - 0.1, at + 0.1)

    def _may_have_lost_claim(self, run: Run) -> bool:
        # Limit in docs/guarantees.md: "A task's stage runs again if its claim or its outcome was lost, even
        # if it is `at_most_once` or has a key."
        return self._had("rollback", None, run.start - LEASE_S, run.start)

    def _may_be_taken_over(self, run: Run, at: float) -> bool:
        """Whether by that time the run's claim was lost, or its worker has been frozen for longer than a lease."""
        # Limit in docs/tasks.md: "A function that was frozen and taken over continues when it wakes, and sees
        # `self.message.cancelled`."
        freezes = [fault for fault in self.faults if fault.kind == "freeze" and fault.worker == run.worker]
        frozen_s = sum(max(0, min(fault.end, at) - max(fault.start, run.start - LEASE_S)) for fault in freezes)
        return frozen_s >= LEASE_S or self._may_have_lost_claim(run)

    def _recovered_at(self, now: float) -> float:
        """Return when the faults so far must be made good. A fault during a recovery makes that begin again."""
        ended_at, recovery_s = -inf, 0.0
        for fault in sorted((fault for fault in self.faults if fault.start <= now), key=lambda fault: fault.start):
            unfinished_s = recovery_s if fault.start <= ended_at + recovery_s else 0
            ended_at, recovery_s = max(ended_at, fault.end), max(unfinished_s, RECOVERY_S_AFTER[fault.kind])
        return ended_at + recovery_s + self.lag_s if recovery_s else -inf

    def _had(self, kind: str, worker: Any, start: float, end: float) -> bool:
        return any(
            fault.kind == kind and (None in (worker, fault.worker) or worker == fault.worker)
            for fault in self.faults
            if fault.start <= end and fault.end >= start
        )

    def _was_disturbed(self, worker: Any, start: float, end: float) -> bool:
        return any(self._had(kind, worker, start, end) for kind in ("kill", "drain", "freeze", "journal", "rollback"))

    def _did(self, task: str, names: tuple[str, ...], start: float, end: float) -> bool:
        return any(name in names and start <= at <= end for name, at in self.operations[task])

    def _replayed(self, task: str, start: float, end: float) -> bool:
        parents = self.orders[task].parents if task in self.orders else ()
        return self._did(task, ("replay",), start, end) or any(self._replayed(one, start, end) for one in parents)


def _has_slot(busy: list[str], function: str) -> bool:
    if function in SLOTS:
        return busy.count(function) < SLOTS[function]
    return all(other in SLOTS for other in busy)

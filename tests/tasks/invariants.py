"""The guarantees of tasks, as checks of a history. The model and the soak test share them."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import combinations, pairwise
from math import inf
from typing import Any, NamedTuple

import palm
from tests.tasks.workload import SLOTS

LEASE_S = 3.0
RECOVERY_S = 45.0
"""How long after a fault its tasks may still be waiting for a takeover."""


class Order(NamedTuple):
    """An enqueued task. `route` is a list of `server.function`."""

    route: list[str]
    key: str | None = None
    parents: tuple[str, ...] = ()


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
    missing: list[tuple[str, str]] = field(default_factory=list)

    def add(self, event: str, at: float, **fields: Any) -> None:
        """Record a line of the workload's log."""
        if event == "enter":
            self.runs[fields.pop("run")] = Run(start=at, **{name: fields[name] for name in fields if name != "run"})
        elif event == "exit" and (run := self.runs[fields["run"]]).end == inf:
            run.end, run.has_finished = at, fields["has_finished"]
        elif event == "missing":
            self.missing.append((fields["task"], fields["parent"]))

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
        self.check_order()
        self.check_stages()
        self.check_parents()

    def check_claims(self) -> None:
        """Each start has the current claim and the task's identity, and each claim starts at most once."""
        seen = set()
        for run in self._task_runs():
            assert run.is_own, f"{run} lacks its task's id or headers"
            order = self.orders.get(run.task)
            assert not order or run.caller == order.route[0].partition(".")[0], f"{run} has the wrong caller"
            if run.row is not None and not self._had("rollback", None, 0, run.start):
                # The row is read with uncommitted changes, and an operation is recorded only when it has returned.
                is_ending = self._did(run.task, ("cancel", "delete"), run.start - LEASE_S, run.start + 0.01)
                assert run.row[0] == "running" or is_ending, f"started without a claim: {run}"
                assert (run.task, run.stage, run.row) not in seen, f"one claim started twice: {run}"
                seen.add((run.task, run.stage, run.row))

    def check_late_starts(self) -> None:
        """Nothing starts after its task is done, or more than a lease after it was cancelled."""
        for run in self._task_runs():
            if not self._had("rollback", None, 0, run.start):
                assert run.start <= self.done_at.get(run.task, inf), f"started after it was done: {run}"
                for name, at in self.operations[run.task]:
                    is_late = name != "replay" and run.start > at + LEASE_S
                    assert not is_late or self._replayed(run.task, at, run.start), f"started after {name}: {run}"

    def check_overlaps(self) -> None:
        """Runs of one task, key or schedule overlap only if the earlier worker froze or lost the journal."""
        for runs in self._groups().values():
            for first, second in combinations(runs, 2):
                is_excused = any(
                    self._had(kind, first.worker, first.start, second.start) for kind in ("freeze", "journal")
                )
                is_excused |= self._had("rollback", None, first.start - LEASE_S, second.start)
                assert first.end <= second.start or is_excused, f"overlap: {first} and {second}"

    def check_order(self) -> None:
        """The tasks of a key start in the order in which they were enqueued, and after their parents are done."""
        position = {name: index for index, name in enumerate(self.orders)}
        for group, runs in self._groups().items():
            runs = [run for run in runs if run.task in position and not self._replayed(run.task, 0, run.start)]
            for first, second in pairwise(runs):
                is_in_order = position[first.task] <= position[second.task]
                assert is_in_order or self._had("rollback", None, 0, second.start), f"{group}: {first} before {second}"
        for run in self._task_runs():
            for parent in self.orders[run.task].parents if run.task in self.orders else ():
                finished = [other.end for other in self._task_runs() if other.task == parent and other.has_finished]
                assert min(finished, default=inf) <= run.start, f"started before {parent} was done: {run}"

    def check_stages(self) -> None:
        """A committed stage is repeated only in a replay, and a finished at-most-once stage never is."""
        for first, second in combinations(self._task_runs(), 2):
            if first.task != second.task or self._had("rollback", None, first.start - LEASE_S, second.start):
                continue
            if first.stage > second.stage:
                assert self._replayed(first.task, first.start - LEASE_S, second.start), (
                    f"committed stage ran again: {second}"
                )
            elif first.stage == second.stage and first.function == "once":
                is_known = first.has_finished and not self._was_disturbed(first.worker, first.start, first.end + 1)
                is_replay = self._replayed(first.task, first.start - LEASE_S, second.start)
                assert is_replay and not is_known, f"at-most-once stage ran again: {second}"

    def check_parents(self) -> None:
        """A task can read its parents, unless one of the two was deleted or it has failed before."""
        for task, parent in self.missing:
            is_excused = self.operations[task] or self._did(parent, ("delete",), 0, inf) or self._replayed(task, 0, inf)
            is_excused = is_excused or any(fault.kind in ("freeze", "journal", "rollback") for fault in self.faults)
            assert is_excused, f"{task} could not read its parent {parent}"

    def check_outcome(self, info: palm.TaskInfo, result: dict | None) -> None:
        """A task has ended. If it is done, each of its stages has run. `FateUnknown` implies a free slot."""
        assert info.state in ("done", "failed"), f"never ended: {info}"
        runs, stages = [run for run in self._task_runs() if run.task == info.id], range(info.route.count("->") + 1)
        if info.state == "done":
            assert {run.stage for run in runs if run.has_finished} == set(stages), f"done without running: {info}"
            assert result is None or (result["name"], result["done"]) == (info.id, [*stages]), f"{info} has {result}"
        elif isinstance(info.error, palm.FateUnknown):
            crashed_at = [one.started_at for one in info.tries if isinstance(one.error, palm.FateUnknown)]
            was_starting = any(at and self._was_disturbed(None, at, at + 1) for at in crashed_at)
            assert was_starting or any(run.function == "once" for run in runs), f"failed while it waited: {info}"

    # -- liveness -----------------------------------------------------------------------------------------------------

    def check_progress(self, before: Sample, after: Sample) -> None:
        """Without faults, `running` means executing, and no eligible task waits beside a free slot."""
        if self._was_disturbed(None, before.at - RECOVERY_S, after.at):
            return
        active = [run for run in self.runs.values() if run.start <= after.at and run.end >= before.at]
        for id, info in after.tasks.items():
            if before.tasks.get(id) != info or any(run.task == id for run in active):
                continue
            assert info.state != "running", f"shown as running, but not executing: {info}"
            is_paused = any(target in info.route for target in before.paused + after.paused)
            if info.state != "waiting" or info.is_blocked or info.due_at or is_paused or id not in self.orders:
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

    def check_holders(self, before: Sample, after: Sample, named_keys: set[str | None]) -> None:
        """Without faults, a function is named if it runs while a task waits for its key."""
        if self._was_disturbed(None, before.at - RECOVERY_S, after.at) or self._had("rollback", None, 0, after.at):
            return
        wanted = {info.key for id, info in after.tasks.items() if info.is_blocked and before.tasks.get(id) == info}
        for run in self._task_runs():
            key = self.orders[run.task].key if run.task in self.orders else None
            if key and key in wanted and run.start <= before.at and run.end > after.at:
                assert key in named_keys, f"blocks its key unnoticed: {run}"

    # -- helpers ------------------------------------------------------------------------------------------------------

    def _task_runs(self) -> list[Run]:
        return sorted((run for run in self.runs.values() if run.task != "call"), key=lambda run: run.start)

    def _groups(self) -> dict[str, list[Run]]:
        """Group the runs that must not overlap."""
        groups = defaultdict(list)
        for run in self._task_runs():
            key = self.orders[run.task].key if run.task in self.orders else run.task.partition("@")[0]
            groups[f"key {key}" if key else run.task].append(run)
        return groups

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

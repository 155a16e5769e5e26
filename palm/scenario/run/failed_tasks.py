"""Judges the tasks that have failed for good by the end of a run. Nobody reads their errors unless this does.

A task that was replayed successfully, or deleted, no longer counts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from math import inf
from typing import NamedTuple

from palm.core.text.printable import one_line
from palm.errors import (
    ApplicationError,
    DeadlineExpired,
    DependencyFailed,
    FateUnknown,
    HandlerFailed,
    PalmError,
)
from palm.scenario.actions import Action, JournalFault, NetworkFault, ServiceFault
from palm.scenario.actions.processes import Crash, Drift, JumpClock, MarkFault
from palm.scenario.actions.services import REQUEST_FAULTS, Intercept
from palm.scenario.checks.verdict import CheckResult, Verdict
from palm.scenario.run.task_wait import SETTLE_NS, Query
from palm.scenario.scenario import Scenario
from palm.sim.history import EntryKind, History, Interval
from palm.sim.kernel import NANOSECONDS
from palm.tasks.conditions import COMPENSATED
from palm.tasks.failed_stage import current_stage
from palm.tasks.records import decode_error, parse_queue

CHECK = "tasks"
CLOCK_TOLERANCE_NS = NANOSECONDS // 10
"""How far the journal's times may be from the run's clock."""

_FAILED = (
    "SELECT number, id, name, queue, resume_stage, error, COALESCE(started_at, enqueued_at) AS tried_at, finished_at "
    "FROM palm_tasks WHERE state = 'failed' AND COALESCE(due_at, 1) <> 0 ORDER BY finished_at, number"
)
_EDGES = (
    "SELECT task, parent, state, run_when IS NOT NULL AS is_undecided, started_at IS NOT NULL AS has_started "
    "FROM palm_task_parents JOIN palm_tasks ON number = task ORDER BY task DESC, parent"
)


class FailedTask(NamedTuple):
    """A failed task. The times of its last try are in seconds since the Unix epoch."""

    id: str
    function: str
    error: PalmError
    tried_at: float
    finished_at: float
    is_handled: bool
    """Whether a task with `when` follows it."""


class _Disturbance(NamedTuple):
    """The time (ns) from a step's fault until the recovery from it."""

    action: Action
    start: float
    end: float
    is_absence: bool = False
    """Whether an instance is merely missing by then, which explains only the errors of PALM itself."""


def read_failed_tasks(query: Query) -> list[FailedTask]:
    """Return the failed tasks, oldest failure first, or none if the journal cannot be read."""
    try:
        rows = query(_FAILED)
        errors = {row[0]: decode_error(row[5]) for row in rows}
        handled = _handled_tasks(query, errors) if rows else set()
    except PalmError:  # the run's notes report it
        return []
    failed = []
    for number, id, name, queue, position, _, tried_at, finished_at in rows:
        function = name or str(current_stage(parse_queue(queue).route, position, errors[number]))
        failed.append(FailedTask(id, function, errors[number], tried_at, finished_at, number in handled))
    return failed


def _handled_tasks(query: Query, errors: Mapping[int, PalmError]) -> set[int]:
    """Return the tasks that have a successor with `when`, directly or through dependents that have failed with them.

    `palm.tasks.conditions` explains the rows whose parent is negative, which come first.
    """
    conditional, handled = set[int](), set[int]()
    for task, parent, state, is_undecided, has_started in query(_EDGES):
        if is_undecided or parent in (-task, COMPENSATED - task):
            conditional.add(task)
        elif parent < COMPENSATED:  # its compensation may have been deleted since
            handled.add(task)
        is_handler = task in conditional and (has_started or state not in ("cancelled", "failed"))
        if is_handler or (task in handled and isinstance(errors.get(task), DependencyFailed)):
            handled.add(parent)
    return handled


def judge_failed_tasks(
    failed: Sequence[FailedTask],
    scenario: Scenario,
    history: History,
    began_at: float,
    intercepted_ns: Mapping[str, int],
) -> tuple[list[CheckResult], list[str]]:
    """Return a broken check for each function whose tasks have failed without an excuse, and a note on the others.

    Args:
        began_at: When the run began, in seconds since the Unix epoch.
        intercepted_ns: When each `intercept` step injected its fault.
    """
    disturbances = list(_disturbances(scenario, history, intercepted_ns)) if failed else []
    excused, by_function = list[FailedTask](), dict[str, list[FailedTask]]()
    for task in failed:
        if _is_expected(task, scenario.expect.allow_failed_tasks) or _was_disturbed(task, disturbances, began_at):
            excused.append(task)
        else:
            by_function.setdefault(task.function, []).append(task)
    checks = [_broken(function, tasks) for function, tasks in by_function.items()]
    subject = "1 task failed" if len(excused) == 1 else f"{len(excused)} tasks failed; the first error"
    return checks, [f"{subject}: {one_line(str(task.error))}" for task in excused[:1]]


def _is_expected(task: FailedTask, allowed: Collection[str]) -> bool:
    is_outcome = isinstance(task.error, ApplicationError | DeadlineExpired | DependencyFailed | FateUnknown)
    return is_outcome or task.is_handled or task.function in allowed


def _was_disturbed(task: FailedTask, disturbances: Sequence[_Disturbance], began_at: float) -> bool:
    """Whether a scripted fault can have failed the task's last try."""
    start, end = ((at - began_at) * NANOSECONDS for at in (task.tried_at, task.finished_at))
    faults = [fault for fault in disturbances if start <= fault.end and fault.start <= end]
    if isinstance(task.error, HandlerFailed) and task.error.cause is None:
        faults = [fault for fault in faults if not fault.is_absence]
    if any(_is_searched(fault.action) and _fails_requests(fault.action) for fault in faults):
        faults = [fault for fault in faults if _fails_requests(fault.action)]  # a crash nearby must not hide this
    return not all(_is_searched(fault.action) for fault in faults)


def _is_searched(action: Action) -> bool:
    return isinstance(action, Intercept) and action.recover


def _fails_requests(action: Action) -> bool:
    if isinstance(action, Intercept):
        return action.fault in REQUEST_FAULTS
    if isinstance(action, MarkFault):
        return action.effect == "fail"
    return isinstance(action, ServiceFault | JournalFault | NetworkFault)


def _disturbances(scenario: Scenario, history: History, intercepted_ns: Mapping[str, int]) -> Iterator[_Disturbance]:
    for step in scenario.script:
        if not history.touched.get(step.id):
            continue
        [span] = spans = list(history.active[step.id])
        match step.action:
            case Intercept(recover=True):
                spans, at_ns = [], intercepted_ns[step.id]
                yield _Disturbance(step.action, at_ns - CLOCK_TOLERANCE_NS, at_ns)
            case Intercept(by_ns=by_ns):
                spans = [Interval(intercepted_ns[step.id], intercepted_ns[step.id] + (by_ns or 0))]
            case MarkFault() as fault:
                marks = (entry for entry in history.entries if entry.kind is EntryKind.MARK and entry.at >= span.start)
                times = [entry.at for entry in marks if fault.matches(entry.detail, entry.server)][: fault.times]
                spans = [Interval(at, at + fault.by_ns) for at in times] or spans
            case Crash() if span.end >= history.end_ns:  # it was never restarted
                spans = [Interval(span.start, span.start)]
                yield _Disturbance(step.action, span.start, inf, is_absence=True)
            case Drift() | JumpClock():  # the journal's times come from the processes' clocks
                yield _Disturbance(step.action, -inf, inf)
        yield from (_Disturbance(step.action, start - CLOCK_TOLERANCE_NS, end + SETTLE_NS) for start, end in spans)


def _broken(function: str, tasks: Sequence[FailedTask]) -> CheckResult:
    first = tasks[0]
    more = f", as did {len(tasks) - 1} more" if len(tasks) > 1 else ""
    why = (
        f"task {first.id!r} of {function} failed for good{more}: {one_line(str(first.error))}; "
        f"to accept that, set `expect: {{allow_failed_tasks: [{function}]}}`"
    )
    return CheckResult(check=CHECK, verdict=Verdict.BROKEN, why=why, subject=function)

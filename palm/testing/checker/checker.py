"""Divides the budget among the workloads, explores each, and collects the findings."""

from __future__ import annotations

import gc
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from heapq import heapify, heappop, heappush

from palm.errors import BadRequest
from palm.sim.timeline.explain import Explanation, explain, location
from palm.sim.timeline.model import START, Step
from palm.sim.user_code.effects import Phase
from palm.sim.user_code.origin import SourceLine
from palm.testing.checker.calls import Call, Workload
from palm.testing.checker.oracle import Oracle, Uncheckable, Verdict
from palm.testing.checker.state import RESULT
from palm.testing.checker.trials import OutOfBudget, Trial, Trials, is_task
from palm.testing.checker.workloads import Ranked, Workloads
from palm.testing.explorer.descriptions import describe_faults
from palm.testing.explorer.exploration import GC_THRESHOLDS
from palm.testing.explorer.plan import FAULTS, Plan
from palm.testing.explorer.runner import Run
from palm.testing.explorer.search import Coverage, Search, is_midway

PAUSE_MS = 8_000
FAULTS_PER_RANK, DELAYS_PER_RANK = 10, 24
"""After this many runs, a workload has the same priority as an untried one of the next rank."""


@dataclass(frozen=True, slots=True)
class Finding:
    """An error or a question. `id` names a question by its function, kind of effect and target."""

    verdict: Verdict
    workload: Workload
    plan: Plan
    explanation: Explanation
    id: str = ""


@dataclass(slots=True)
class Report:
    """The result of a check. `not_checked` gives the reason for each function that is not in `checked`."""

    errors: list[Finding] = field(default_factory=list)
    questions: dict[str, Finding] = field(default_factory=dict)
    checked: list[str] = field(default_factory=list)
    not_checked: dict[str, str] = field(default_factory=dict)
    runs: int = 0
    is_complete: bool = False
    """Whether every planned run fitted into the budget."""


class Checker:
    """Checks one server. Its methods raise BadRequest if the server does not start."""

    def __init__(self, trials: Trials) -> None:
        self._trials = trials
        self._report = Report()
        self._oracles: dict[Workload, Oracle] = {}
        self._failed: list[Finding] = []
        self._problems: dict[str, str] = {}
        self._reached: set[str] = set()
        self._tried_lines: set[SourceLine | None] = set()
        gc.set_threshold(*GC_THRESHOLDS)

    def check(self, before: Sequence[Call], examples: Sequence[Call]) -> Report:
        """Check all functions, with the example calls or else with generated ones."""
        workloads = Workloads(self._trials, examples)
        workloads.probe(tuple(before))
        self._explore_all(list(workloads.ranked()))
        for function in self._trials.subject.signatures:
            cases = [case for case in workloads.cases if case.call.function == function]
            lines = {step.source for case in cases for step in case.effects if step.source} - self._tried_lines
            if function in workloads.tasks:
                self._conclude(function, "")
            elif all(case.trial.answers[0].error for case in cases):
                self._conclude(function, workloads.problems.get(function, "the budget ended first"))
            elif unreached := workloads.unreached.get(function):
                self._conclude(function, f"no call reached {location(unreached[0])}: give an example with --call")
            elif lines and not self._report.is_complete:
                self._conclude(function, f"the budget ended before {', '.join(map(location, sorted(lines)))}")
            else:
                self._conclude(function, "")
        return self._report

    def replay(self, workload: Workload, plan: Plan) -> Report:
        """Repeat one run. If it passes, explore its workload, because a change may only have moved the bug."""
        try:
            with suppress(OutOfBudget):
                self._check_run(workload, plan)
        except Uncheckable as error:
            raise BadRequest(str(error)) from error
        if self._report.errors or self._report.questions:
            self._report.is_complete = True
        else:
            self._explore_all([Ranked(0, workload, has_faults=bool(plan.points) and not plan.is_only_delayed)])
        for function in workload.functions:
            self._conclude(function, "" if self._report.is_complete else "the budget ended first")
        return self._report

    def _conclude(self, function: str, problem: str) -> None:
        report = self._report
        report.runs = self._trials.runs
        problem = problem or self._problems.get(function, "" if function in self._reached else "the budget ended first")
        if problem and not any(function in error.workload.functions for error in report.errors):
            report.not_checked[function] = problem
        else:
            report.checked.append(function)

    def _explore_all(self, workloads: list[Ranked]) -> None:
        unique = {item[1:]: item for item in sorted(workloads, key=lambda item: -item.rank)}.values()
        queue = [(item.rank, -order, item, self._explore(item)) for order, item in enumerate(unique)]
        heapify(queue)
        with suppress(OutOfBudget):
            while queue:
                priority, order, item, runs = heappop(queue)
                try:
                    if not self._is_known_to_fail(item) and next(runs, None):
                        priority += 1 / (FAULTS_PER_RANK if item.has_faults else DELAYS_PER_RANK)
                        heappush(queue, (priority, order, item, runs))
                except Uncheckable as error:
                    self._problems.update(dict.fromkeys(item.workload.functions, str(error)))
            self._report.is_complete = True

    def _is_known_to_fail(self, item: Ranked) -> bool:
        """Whether the workload would only show a bug again. A race can hide in any workload with its functions."""
        return any(
            set(error.workload.functions) <= set(item.workload.functions)
            and (item.has_faults or not error.plan.points or error.plan.is_only_delayed)
            and len(error.workload.calls) <= len(item.workload.calls)
            for error in self._failed
        )

    def _explore(self, item: Ranked) -> Iterator[Trial]:
        """Yield after each run of a workload."""
        baseline = self._check_run(item.workload, Plan(0))
        yield baseline
        faults = set(FAULTS) - {"delay"} if item.has_faults else {"delay"}
        run = baseline.run if item.has_faults else _with_race_windows(baseline.run, item.workload)
        search = Search(run, Coverage(), faults, PAUSE_MS, pairs=False)
        while (candidate := search.pop(0, 0)) is not None:
            plan = candidate.plan
            # The state is read when everything has ended, so no fault may overlap with that.
            if plan.points and not any(point.overlaps for point in plan.points):
                trial = self._check_run(item.workload, plan)
                search.record_run(candidate, trial.run)
                yield trial
        if not item.has_faults:
            yield self._check_run(item.workload, Plan(1))  # with random latencies

    def _check_run(self, workload: Workload, plan: Plan) -> Trial:
        if workload not in self._oracles:
            self._oracles[workload] = Oracle(self._trials, workload)
        trial, verdict = self._oracles[workload].check(plan)
        self._reached.update(execution.function.partition(".")[2] for execution in trial.executions)
        self._tried_lines.update(fault.step.source for fault in trial.run.injected)
        if verdict is not None:
            self._record(verdict, workload, plan)
        return trial

    def _record(self, verdict: Verdict, workload: Workload, plan: Plan) -> None:
        run, reference = verdict.trial.run, self._oracles[workload].reference
        describe_faults(run.injected, reference)
        explanation = explain(run.timeline, reference, is_only_delayed=plan.is_only_delayed)
        if verdict.is_error:
            errors = self._report.errors
            self._failed.append(finding := Finding(verdict, workload, plan, explanation))
            if all((one.verdict.kind, one.workload.functions) != (verdict.kind, workload.functions) for one in errors):
                errors.append(finding)
        elif len(workload.calls) == 1 or not plan.points or plan.is_only_delayed:  # others add no new repetition
            targets = sorted({fact.target for fact in verdict.difference.extra if fact.kind != RESULT})
            for target in targets or [RESULT]:
                id = f"{self._trials.subject.name}.{workload.calls[0].function}:{target}"
                on_target = replace(verdict, difference=verdict.difference.on(target))
                self._report.questions.setdefault(id, Finding(on_target, workload, plan, explanation, id))


def _with_race_windows(run: Run, workload: Workload) -> Run:
    """Keep the moments at which a delay can change the outcome. Starting one of two equal calls late cannot."""
    are_equal = len(set(workload.calls)) == 1

    def is_window(step: Step, phase: Phase) -> bool:
        if step.execution is not None and step.kind == START:
            return is_task(step.execution) or not are_equal
        return step.execution is None or is_midway(step, phase)

    return replace(run, opportunities=[one for one in run.opportunities if is_window(one.step, one.phase)])

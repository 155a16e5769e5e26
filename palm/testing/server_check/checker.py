"""Divides the budget among the workloads, explores each, and collects the findings."""

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from heapq import heappop, heappush
from itertools import islice
from math import ceil
from typing import NamedTuple

from palm.errors import BadRequest
from palm.search.faults import FAULTS
from palm.search.planner import Aim
from palm.sim.places import FunctionPlace, following_places
from palm.sim.timeline.explain import Explanation, explain, location
from palm.sim.timeline.model import RETURN, START, Step
from palm.sim.user_code.effects import Phase
from palm.sim.user_code.origin import SourceLine
from palm.testing.findings.facts import RESULT
from palm.testing.injection.descriptions import describe_faults
from palm.testing.injection.plan import Plan, Point
from palm.testing.injection.runner import GC_THRESHOLDS, Run
from palm.testing.injection.search import Candidate, Coverage, Search, is_midway
from palm.testing.server_check.arguments import blank_call
from palm.testing.server_check.calls import Call, Workload
from palm.testing.server_check.estimate import Estimate
from palm.testing.server_check.evidence import is_about_data
from palm.testing.server_check.judge import STALE, Uncheckable, WorkloadJudge, WorkloadVerdict, has_fault
from palm.testing.server_check.overlaps import describe_overlaps
from palm.testing.server_check.preambles import preamble_steps
from palm.testing.server_check.repeats import Repeats
from palm.testing.server_check.saved.choice import SavedCall
from palm.testing.server_check.subject import LIVE_REASON
from palm.testing.server_check.trials import OutOfBudget, Trial, Trials, is_task
from palm.testing.server_check.workloads.catalog import Catalog
from palm.testing.server_check.workloads.probing import Prober
from palm.testing.server_check.workloads.ranking import Ranked, ranked_workloads

PAUSE_MS = 8_000
FAULTS_PER_RANK, DELAYS_PER_RANK, ONE_INSTANCE_RUNS_PER_RANK = 10, 24, 3
"""After this many runs, a workload has the same priority as an untried one of the next rank."""
PROBING_SHARE = 0.35
"""The share of the runs that may look for new states while required runs are waiting."""
REQUIRED_FAULT_PRIORITY = 0.3
"""The faults below this priority are a crash after each write and before each commit, a redelivery, and a pause, a
refusal and a lost reply at each write. Most of the others repeat one of these at the neighbouring step.
"""
MARGIN_FOR_RUNS_LEFT, MARGIN_FOR_TIME = 1.5, 1.25
"""The runs that are left reveal further ones and have longer states, and the next check may get a slower CPU."""
RESERVED_RUNS = 12
"""An optional run does not start with fewer runs left, which it would need to settle a suspicion."""
_OUT_OF_BUDGET = "the budget ended first"


class ServerFinding(NamedTuple):
    """An error or a question. `id` names a question by its function and target, and an error by its symptom."""

    verdict: WorkloadVerdict
    workload: Workload
    plan: Plan
    explanation: Explanation
    id: str


@dataclass(slots=True)
class ServerReport:
    """The result of a check.

    Attributes:
        accepted_errors: The ids of the errors that occurred, but that the user has accepted.
        not_checked: The reason for each function that is not in `checked`.
        skipped: Those of them that no option could make checkable, and that `--require-all` therefore ignores.
        examples: For each function that needs other arguments, a call for the user to complete.
        unreached: For each function with unreached code, those lines, by the id with which the user can accept them.
        notes: For each checked function, the branches and the writes of libraries that no call has reached.
        without_kill: The places in the checked functions after whose lasting writes no kill was tried.
        is_complete: Whether every planned run fitted into the budget.
        runs_left: About how many required runs did not fit.
        budget_needed_s: About how much CPU time the required runs take in all, if some did not fit.
        saved_failures: The reason for each saved call that failed, although it had succeeded in its test.
        refusing_functions: The functions whose saved calls have all failed.
    """

    errors: list[ServerFinding] = field(default_factory=list)
    questions: dict[str, ServerFinding] = field(default_factory=dict)
    accepted_errors: set[str] = field(default_factory=set)
    checked: list[str] = field(default_factory=list)
    not_checked: dict[str, str] = field(default_factory=dict)
    skipped: list[str] = field(default_factory=list)
    examples: dict[str, Call] = field(default_factory=dict)
    unreached: dict[str, dict[str, SourceLine]] = field(default_factory=dict)
    notes: dict[str, list[SourceLine]] = field(default_factory=dict)
    without_kill: list[FunctionPlace] = field(default_factory=list)
    runs: int = 0
    is_complete: bool = False
    runs_left: int = 0
    budget_needed_s: int = 0
    saved_failures: list[str] = field(default_factory=list)
    refusing_functions: list[str] = field(default_factory=list)


class _Turn(NamedTuple):
    """The next run of a workload. `runs` makes it, and then yields the next `required_runs`, which is 0 at first."""

    is_optional: bool
    priority: float
    order: int
    item: Ranked
    runs: Iterator[int]
    required_runs: int = 0


class Checker:
    """Checks one server. Its methods raise BadRequest if the server does not start.

    The order of the runs does not depend on the budget. All required runs come before the optional ones, and a function
    is not checked until its own have been made and judged.
    """

    def __init__(self, trials: Trials, accepted: Collection[str] = (), *, only_required: bool = False) -> None:
        self._trials, self._accepted, self._only_required = trials, accepted, only_required
        self.on_error: Callable[[ServerFinding], object] = lambda error: None
        """Called with each error of the report, as soon as it is confirmed."""
        self._found = ServerReport()
        self._prober: Prober | None = None
        """None during a replay."""
        self._judges: dict[Workload, WorkloadJudge] = {}
        self._failed: list[ServerFinding] = []
        self._queue: list[_Turn] = []
        self._planned: set[tuple[Workload, bool]] = set()
        self._is_tried: dict[Aim, bool] = {}
        gc.set_threshold(*GC_THRESHOLDS)

    def check(
        self,
        before: Sequence[Call],
        examples: Sequence[Call],
        saved: Sequence[SavedCall] = (),
        only: Collection[str] = (),
    ) -> ServerReport:
        """Check the functions in `only`, or else all, with the example or generated calls, and with the saved calls."""
        trials, probing_runs = self._trials, 0
        self._prober = prober = Prober(trials, Catalog(trials.subject, examples, only), tuple(before), saved)
        with suppress(OutOfBudget), following_places():
            while self._queue or not prober.is_finished:
                if prober.is_finished or (self._required_turns and probing_runs > PROBING_SHARE * trials.runs):
                    self._take_turn()
                    continue
                runs = trials.runs
                prober.probe_next()
                probing_runs += trials.runs - runs
                self._plan(ranked_workloads(prober.catalog))
            self._found.is_complete = True
        if self._only_required and prober.is_finished and not self._required_turns:
            self._found.is_complete = True  # a note names the places whose kills did not fit
        self._found.saved_failures = prober.saved_failures
        self._found.refusing_functions = prober.refusing_functions
        report = self.report(prober.catalog.selected)
        report.skipped = [] if only else trials.subject.live
        report.not_checked |= dict.fromkeys(report.skipped, LIVE_REASON)
        return report

    def replay(self, workload: Workload, plan: Plan) -> ServerReport:
        """Repeat one run. If it passes, explore its workload, because a change may only have moved the bug."""
        with suppress(OutOfBudget):
            try:
                self._check_run(workload, plan)
            except Uncheckable as error:
                raise BadRequest(str(error)) from error
            if not self._found.errors and not self._found.questions:
                self._plan([Ranked(0, workload, has_fault(plan))])
            while self._queue:
                self._take_turn()
            self._found.is_complete = True
        return self.report(workload.functions)

    def report(self, functions: Iterable[str]) -> ServerReport:
        """Return the findings so far, and what the runs so far show about the functions."""
        report = replace(self._found, checked=[], not_checked={}, examples={}, unreached={}, runs=self._trials.runs)
        failing = {function for error in report.errors for function in error.workload.functions}
        for function in functions:
            callers = self._callers_of(function)
            problems = {caller: problem for caller in callers if (problem := self._problem_of(caller))}
            if callers & failing or not problems:
                report.checked.append(function)
            elif function in problems:
                report.not_checked[function] = problems[function]
                self._add_advice(report, function, problems[function])
            else:
                report.not_checked[function] = f"it is a task of {min(problems)}, which is not checked"
        if self._prober and not report.errors:
            report.notes = {name: notes for name in report.checked if (notes := self._trials.evidence[name].notes)}
            places = (place for name in report.checked for place in self._trials.evidence[name].places)
            killed = {aim.place for aim, is_tried in self._is_tried.items() if is_tried and aim.fault == "kill"}
            report.without_kill = [place for place in places if place not in killed]
        # A function whose calls have all failed may work in a state that has yet to be tried.
        is_probing = self._prober is not None and not self._prober.is_finished
        needs_runs = any(is_probing or "the budget ended" in reason for reason in report.not_checked.values())
        if needs_runs and not report.is_complete:
            report.runs_left = max(1, self._estimate_runs_left())
            left_s = MARGIN_FOR_RUNS_LEFT * report.runs_left * self._trials.run_s
            report.budget_needed_s = ceil(MARGIN_FOR_TIME * (self._trials.spent_s + left_s))
        return report

    def _estimate_runs_left(self) -> int:
        estimate = Estimate(self._prober)
        turns = (turn for turn in self._required_turns if not self._is_known_to_fail(turn.item))
        runs = sum(turn.required_runs or estimate.runs_of(turn.item) for turn in turns)
        # If the budget has ended during a state, the workloads of its cases are not planned yet.
        items = ranked_workloads(self._prober.catalog) if self._prober else ()
        required = {(item.workload, item.has_faults): item for item in items if not item.is_optional}
        runs += sum(estimate.runs_of(item) for key, item in required.items() if key not in self._planned)
        return runs + estimate.undiscovered_runs()

    @property
    def _required_turns(self) -> list[_Turn]:
        return [turn for turn in self._queue if not turn.is_optional]

    def _callers_of(self, function: str) -> set[str]:
        return self._prober.catalog.callers_of(function) if self._prober else {function}

    def _problem_of(self, function: str) -> str:
        """Return why a function is not checked, or else ""."""
        prober = self._prober
        judges = [judge for workload, judge in self._judges.items() if function in workload.functions]
        if gaps := [*self._trials.evidence[function].gaps, *(judge.doubt for judge in judges if judge.doubt)]:
            return gaps[0]
        if prober is None:
            is_finished = self._found.is_complete
            answers = [answer for judge in judges for answer in judge.serial_answers]
            own_answers = [answer for answer in answers if answer.call.function == function]
            if own_answers and all(answer.error for answer in own_answers):
                return own_answers[0].as_reason
        elif any(saved.call.function == function for saved in prober.saved_calls):
            is_finished = False
        else:
            cases = prober.catalog.cases_of(function)
            if all(case.has_failed for case in cases):
                return prober.catalog.problems.get(function, _OUT_OF_BUDGET)
            is_finished = (
                any(function in workload.functions for workload, _ in self._planned)
                and all(function not in turn.item.workload.functions for turn in self._required_turns)
                and (prober.has_tried_near_states or not any(case.trial.effects for case in cases))
            )
        return self._unreached(function) if is_finished else _OUT_OF_BUDGET

    def _add_advice(self, report: ServerReport, function: str, problem: str) -> None:
        """Add the lines that no call has reached, and a call to complete if other arguments could help."""
        prober = self._prober
        if problem.startswith("no call reached"):
            report.unreached[function] = self._unreached_lines(function)
        if prober and (problem.startswith("no call") or problem == prober.catalog.problems.get(function)):
            if function in prober.catalog.generated:
                report.examples[function] = prober.catalog.cases_of(function)[0].call
            else:  # the user's own examples are printed anyway
                report.examples[function] = blank_call(self._trials.subject, function)

    def _unreached(self, function: str) -> str:
        if lines := self._unreached_lines(function):
            return f"no call reached {location(next(iter(lines.values())))}"
        idle_update = self._trials.evidence[function].idle_update
        return f"no call changed a row at {location(idle_update.source)}" if idle_update else ""

    def _unreached_lines(self, function: str) -> dict[str, SourceLine]:
        """Return the first line of each function with unreached writes, by the id that would accept them."""
        lines: dict[str, SourceLine] = {}
        evidence = self._trials.evidence[function]
        # A replay is about one finding, whose calls need not cover the function.
        for line, name in evidence.unreached if self._prober or not evidence.has_written else ():
            lines.setdefault(f"{self._trials.subject.name}.{function}:unreached:{name.strip('<>')}", line)
        return {id: line for id, line in lines.items() if id not in self._accepted}

    def _plan(self, items: Iterable[Ranked]) -> None:
        for item in sorted(items, key=lambda item: (item.is_optional, item.rank)):
            if (item.workload, item.has_faults) not in self._planned:
                self._planned.add((item.workload, item.has_faults))
                if not (item.is_optional and self._only_required):
                    turn = _Turn(item.is_optional, item.rank, len(self._planned), item, self._explore(item))
                    heappush(self._queue, turn)

    def _take_turn(self) -> None:
        turn = self._queue[0]  # it must still be waiting if the budget ends during its run
        item, required = turn.item, None
        if not self._is_known_to_fail(item):
            if turn.is_optional and self._prober and self._trials.runs + RESERVED_RUNS > self._trials.max_runs:
                raise OutOfBudget
            try:
                required = next(turn.runs, None)
            except Uncheckable as error:
                for function in item.workload.functions:
                    self._trials.evidence[function].gaps.append(str(error))
        heappop(self._queue)
        if required is not None:
            # The delays on one instance mostly repeat those of two instances.
            delays_per_rank = ONE_INSTANCE_RUNS_PER_RANK if item.workload.shares_instance else DELAYS_PER_RANK
            priority = turn.priority + 1 / (FAULTS_PER_RANK if item.has_faults else delays_per_rank)
            is_optional = turn.is_optional or not required
            heappush(self._queue, turn._replace(is_optional=is_optional, priority=priority, required_runs=required))

    def _is_known_to_fail(self, item: Ranked) -> bool:
        """Whether the workload would only show a bug again. A race can hide in any workload with its functions."""
        errors = self._errors_within(item.workload)
        if item.has_faults:
            return bool(errors)
        # An exception, such as a duplicate key, says nothing about other keys, states and timings.
        return any(not has_fault(error.plan) and not error.verdict.exception for error in errors)

    def _errors_within(self, workload: Workload) -> list[ServerFinding]:
        """Return the errors so far that need no other functions, and no more calls, than a workload has."""
        functions, size = set(workload.functions), len(workload.calls)
        small_enough = (error for error in self._failed if len(error.workload.calls) <= size)
        return [error for error in small_enough if functions.issuperset(error.workload.functions)]

    def _explore(self, item: Ranked) -> Iterator[int]:
        """Make the runs of a workload. Between two runs, yield how many required ones are left."""
        trial = self._check_run(item.workload, Plan(0))
        faults = set(FAULTS) - {"delay"} if item.has_faults else {"delay"}
        run = trial.run if item.has_faults else _with_race_windows(trial.run, item.workload)
        # The weights decide which runs are required, and `Repeats` skips those that would show nothing new.
        search = Search(run, Coverage(aims=self._is_tried), faults, PAUSE_MS, pairs=False, ranks_last=False)
        repeats = Repeats()
        # The steps do not show what calls do in shared memory, and a replay has the time to try every timing.
        skips_nothing = item.workload.shares_instance or self._prober is None
        waiting: list[tuple[bool, Candidate]] = []

        def lacks_kill(found: Candidate) -> bool:
            return found.aim is not None and found.aim.fault == "kill" and not self._is_tried[found.aim]

        while True:
            repeats.add(trial)
            preambles = [] if skips_nothing else preamble_steps(trial.executions)
            for found in iter(partial(search.pop, 0, 0), None):
                # The state is read when everything has ended, so no fault may overlap with that.
                if found.plan.points and not any(point.overlaps for point in found.plan.points):
                    is_in_preamble = any(_is_at(found.plan.points[-1], step) for step in preambles)
                    waiting.append((is_in_preamble or not _is_required(item, found, run), found))
            skipped = set() if skips_nothing else {found.plan for _, found in waiting if repeats.has(found.plan)}
            self._is_tried.update((found.aim, True) for _, found in waiting if found.aim and found.plan in skipped)
            waiting = sorted(entry for entry in waiting if entry[1].plan not in skipped)
            if self._only_required:  # of the optional runs, keep only a kill for each place that has had none
                waiting = [
                    (is_optional, found) for is_optional, found in waiting if not is_optional or lacks_kill(found)
                ]
            if not waiting:
                break
            yield sum(not is_optional for is_optional, _ in waiting)
            _, candidate = waiting.pop(0)
            trial = self._check_run(item.workload, candidate.plan)
            search.record_run(candidate, trial.run)
        if not item.has_faults and not self._only_required:
            yield 0
            self._check_run(item.workload, Plan(1))  # with random latencies

    def _check_run(self, workload: Workload, plan: Plan) -> Trial:
        if workload not in self._judges:
            self._judges[workload] = WorkloadJudge(self._trials, workload, self._accepted)
        # Some code runs only in a race or after a fault.
        is_traced = any(map(self._unreached, workload.functions))
        known = {error.verdict.exception for error in self._errors_within(workload) if not has_fault(error.plan)}
        trial, verdict = self._judges[workload].check(plan, is_traced=is_traced, known_exceptions=known - {""})
        if verdict is not None and verdict.id in self._accepted:
            self._found.accepted_errors.add(verdict.id)
        elif verdict is not None:
            self._record(verdict, workload, plan)
        return trial

    def _record(self, verdict: WorkloadVerdict, workload: Workload, plan: Plan) -> None:
        run, reference = verdict.trial.run, self._judges[workload].reference
        describe_faults(run.injected, reference)
        explanation = explain(run.timeline, reference, is_only_delayed=plan.is_only_delayed)
        if verdict.is_error and explanation.race is None and len(workload.calls) > 1:
            explanation.summary.extend(islice(describe_overlaps(verdict.trial.executions), 1))
        if verdict.is_error:
            errors = self._found.errors
            self._failed.append(finding := ServerFinding(verdict, workload, plan, explanation, verdict.id))
            reported = [(error.verdict.kind, error.workload.functions) for error in errors]
            if (verdict.kind, workload.functions) not in reported:
                errors.append(finding)
                self.on_error(finding)
        elif len(workload.calls) == 1 or not has_fault(plan):  # others add no new repetition
            targets = sorted({fact.target for fact in verdict.difference.extra if fact.kind != RESULT})
            for target in targets or ["connection" if verdict.kind == STALE else RESULT]:
                id = f"{self._trials.subject.name}.{workload.calls[0].function}:{target}"
                on_target = verdict._replace(difference=verdict.difference.on(target))
                self._found.questions.setdefault(id, ServerFinding(on_target, workload, plan, explanation, id))


def _is_required(item: Ranked, candidate: Candidate, baseline: Run) -> bool:
    """Whether a run is the first with its kind of fault at an operation of the user's code."""
    point = candidate.plan.points[0]
    steps = (step for step in baseline.timeline.steps if _is_at(point, step))
    is_users = any(step.source or (step.stack and not step.is_in_background) for step in steps)
    is_first = candidate.priority < (REQUIRED_FAULT_PRIORITY if item.has_faults else 1)
    return is_first and (is_users or point.kind in (START, RETURN))


def _is_at(point: Point, step: Step) -> bool:
    return (step.kind, step.number) == (point.kind, point.number)


def _with_race_windows(run: Run, workload: Workload) -> Run:
    """Keep the moments at which a delay can change the outcome.

    Starting one of two equal calls late matters only if it can then arrive between two writes of the other.
    """
    are_equal = len(set(workload.calls)) == 1
    executions = [opportunity.step.execution for opportunity in run.opportunities if opportunity.step.kind == START]

    def is_window(step: Step, phase: Phase) -> bool:
        if step.execution is not None and step.kind == START:
            writes = [effect for effect in step.execution.effects if effect.writes and is_about_data(effect)]
            return is_task(step.execution) or not are_equal or (step.execution is executions[0] and len(writes) > 1)
        return step.execution is None or is_midway(step, phase)

    windows = [opportunity for opportunity in run.opportunities if is_window(opportunity.step, opportunity.phase)]
    return replace(run, opportunities=windows)

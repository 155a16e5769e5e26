"""Chooses the faults for one call of a test, and decides what each rerun shows.

A test that fails halfway is compared with its normal run at the same statement. Before a finding is reported, the same
fault is injected before the function starts: if the test fails then too, it relies on timing or on a server's memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from palm.sim.places import FunctionPlace, describe_places, function_place_of
from palm.sim.timeline.model import RETURN, Step
from palm.testing.findings.outcomes import Masks
from palm.testing.injection.plan import Point
from palm.testing.suite_check.reruns import calls, comparison
from palm.testing.suite_check.reruns.findings import FAILED, LOST, RACE, REPEATED, WRONG, RerunVerdict, finding_of
from palm.testing.suite_check.reruns.runs import Rerun, Variant
from palm.testing.suite_check.results import NotChecked, Result
from palm.testing.suite_check.sends.model import GUESSED

MAX_FAULTS = 12
"""How many kills, and how many freezes, one call gets. As many kills may follow at the places that had none."""
_UNTIL_THAWED_MS = 10**12
"""The rerun ends a freeze itself. A nearer end would remain as a timer, and keep idle time from being skipped."""


class RerunJudge:
    """Checks one kind of call, and adds its findings and gaps to `result`. Raises NotChecked if it cannot.

    `rerun` must cache its results, because the same runs serve as references many times.

    Attributes:
        verdicts: Those of the findings, including the `earlier` ones of the same call.
        unkilled: The places of the call that have had no kill yet.
    """

    def __init__(self, rerun: Callable[[Variant], Rerun], result: Result, earlier: Iterable[RerunVerdict] = ()) -> None:
        self._rerun, self._result = rerun, result
        self.verdicts = list(earlier)
        self.unkilled: list[FunctionPlace] = []
        for has_spare in (True, False):
            self._normal = rerun(Variant(has_spare=has_spare))
            call = self._normal.calls.first_of_each_kind().get(result.request_kind)
            if call is not None and not self._normal.has_failed:
                self._call = call
                return
        raise NotChecked("its test does not repeat its result: it may rely on globals, or on what an earlier run left")

    def check(self) -> None:
        call = self._call
        if not call.task_id and self._normal.calls.messages[call].header.at_most_once:
            return
        for name in self._normal.shared_globals:
            self._result.gaps.append(f"kills did not reset the global `{name}`, because the tests use it too")
        end = next((step for step in call.steps if step.kind == RETURN), None)
        if end is None:
            raise NotChecked("it did not run to its end in the test")
        self._twice = self._with(_kill_after(end))
        if len(self._twice.copies) == 1 and self._twice.copies[0].task_id in self._twice.failed_tasks:
            return  # the task is `at_most_once`
        if problem := _why_useless(self._twice, end):
            raise NotChecked(problem)
        for step, fault in [(end, _kill_after(end)), *self._faults_at_writes()]:
            self._try(step, fault)
        self.unkilled = list(map(function_place_of, self._writes_at_other_places()))
        if missed := describe_places(map(function_place_of, calls.writes_beside(call, self._normal.timeline))):
            self._result.gaps.append(f"no kill was tried after {missed}")

    def check_other_places(self, unkilled: list[FunctionPlace]) -> None:
        """Try the kills that `check` has left out, and remove their places from `unkilled`."""
        end = next(step for step in self._call.steps if step.kind == RETURN)
        self._twice = self._with(_kill_after(end))
        for step in self._writes_at_other_places()[:MAX_FAULTS]:
            self._try(step, _kill_after(step))
            unkilled[:] = [place for place in unkilled if place != function_place_of(step)]

    def _writes_at_other_places(self) -> list[Step]:
        return calls.writes_at_other_places(self._call, calls.kill_steps(self._call)[:MAX_FAULTS])

    def _try(self, step: Step, fault: Point) -> None:
        run = self._with(fault)
        if problem := _why_useless(run, step):
            self._result.gaps.append(problem)
        elif fault.fault == "pause" and self._has_failed_bystander(run):
            self._result.gaps.append("another message failed during a freeze, perhaps while waiting for a lock")
        elif (verdict := self._judge(run, fault)) is not None:
            self._add(verdict)

    def _has_failed_bystander(self, run: Rerun) -> bool:
        """Whether another message raised a new exception during the freeze. Even a correct lock can time out."""
        usual = {(call.function, call.error_types) for call in self._normal.calls.messages}
        thawed_ns = run.copies[0].ended_ns or 0
        others = (call for call in run.calls.messages if call not in run.copies and call.outcome == "raised")
        unusual = (call for call in others if (call.function, call.error_types) not in usual)
        return any((call.ended_ns or 0) < thawed_ns for call in unusual)

    def _add(self, verdict: RerunVerdict) -> None:
        """Add a finding, unless it is an earlier one that another fault has provoked again."""
        as_serious = (other for other in self.verdicts if other.is_error >= verdict.is_error)
        if not any(verdict.kind == other.kind or verdict.places <= other.places for other in as_serious):
            self.verdicts.append(verdict)
            self._result.findings.append(finding_of(verdict, self._result.endpoints[0]))

    def _faults_at_writes(self) -> Iterator[tuple[Step, Point]]:
        kills, freezes = calls.kill_steps(self._call), calls.freeze_steps(self._call)
        if max(len(kills), len(freezes)) > MAX_FAULTS:
            self._result.gaps.append(f"only {MAX_FAULTS} of its writes had faults")
        if freezes and not self._normal.variant.has_spare:
            self._result.gaps.append("it was not frozen, because its test does not pass with a second instance")
            freezes = []
        yield from ((step, _kill_after(step)) for step in kills[:MAX_FAULTS])
        for step in freezes[:MAX_FAULTS]:
            yield step, Point("pause", "before", step.kind, step.number, _UNTIL_THAWED_MS)

    def _judge(self, run: Rerun, fault: Point) -> RerunVerdict | None:
        normal, start = self._normal, self._call.steps[0]
        has_raised = run.copies[-1].outcome == "raised"
        if Counter(run.facts) == Counter(normal.facts) and not run.has_failed and not has_raised:
            return None
        # The same fault before the start costs the same time and memory, but repeats nothing.
        control = self._with(fault._replace(phase="before", kind=start.kind, number=start.number))
        if control.has_failed and fault.fault == "kill":
            raise NotChecked("its test also fails after a kill before the function, so it relies on timing or memory")
        if control.has_failed:
            self._result.gaps.append("its test also fails after a freeze before the function, so it relies on timing")
            return None
        twins = [control, self._rerun(replace(normal.variant, seed_offset=1))]
        pairs = [[normal.facts, twin.facts] for twin in twins if not twin.has_failed]
        references = [self._at_failure_of(run, normal).facts, control.facts]
        if Counter(references[0]) != Counter(normal.facts):  # the test writes more after the failed statement
            references[1] = self._at_failure_of(run, control).facts
        masks = Masks([*pairs, references])
        self._note_hidden_places(masks)
        actual = comparison.masked(run.facts, masks)
        expected = [comparison.masked(facts, masks) for facts in references]
        gap = comparison.nearest_difference(actual, expected)
        if not gap.size:
            return RerunVerdict(FAILED, False, run, gap) if run.has_failed or has_raised else None
        has_skipped = calls.has_skipped_write(self._call, run.copies)
        twice = comparison.masked(self._twice.facts, masks)
        lost = comparison.lost_kinds(actual, [*expected, twice], has_skipped_write=has_skipped)
        if lost <= {GUESSED} and not (run.has_failed and comparison.has_wrong_data(gap)):
            return RerunVerdict(LOST if lost else REPEATED, False, run, gap)
        if fault.fault == "pause":
            return RerunVerdict(RACE, True, run, gap)
        return RerunVerdict(LOST if lost else WRONG, True, run, gap)

    def _at_failure_of(self, failed: Rerun, other: Rerun) -> Rerun:
        """Return the `other` run, cut off after the statement at which `failed` has failed, if it has."""
        if failed.failed_at is None or "Hang" in failed.error_types:
            return other
        variant = replace(other.variant, statement=failed.failed_at, stop_after=1)
        first = self._rerun(variant)
        if first.executed <= 1 and not first.has_failed:
            return first
        executed = self._rerun(replace(failed.variant, statement=failed.failed_at)).executed
        return self._rerun(replace(variant, stop_after=executed))

    def _note_hidden_places(self, masks: Masks) -> None:
        samples = {fact.target: fact for fact in self._normal.facts}.values()
        for kind in sorted({fact.kind for fact in samples if not masks.apply([fact]).facts}):
            self._result.gaps.append(f"some {kind} data was not compared, because it depends on the timing")

    def _with(self, fault: Point) -> Rerun:
        return self._rerun(replace(self._normal.variant, fault=fault))


def _kill_after(step: Step) -> Point:
    return Point("kill", "after", step.kind, step.number)


def _why_useless(run: Rerun, step: Step) -> str:
    """Return why a run says nothing about a second delivery after a fault at `step`, or ""."""
    if run.fault_step is None or run.fault_step.source != step.source:
        return "a fault missed its step, because the test differs from run to run"
    if len(run.copies) < 2:
        return "its message was not delivered again after a fault"
    if "FateUnknown" in run.error_types:
        return "a fault also interrupted an at_most_once function"
    if "HarnessError" in run.error_types and "Hang" not in run.error_types:
        return "a second run did something that the simulator does not support"
    return ""

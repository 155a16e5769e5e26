"""Runs a scenario with one fault, judges the run, and saves or explains a failure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from pathlib import Path
from uuid import UUID, uuid4

from palm.lab.faults.excuses import Excuses, FailedMessage, as_messages
from palm.lab.faults.plan import Usual
from palm.lab.faults.step import Fault, with_only_checks
from palm.lab.shrink.candidates import Target, failed_targets
from palm.lab.shrink.saving import write_found
from palm.lab.sweep import HARNESS_FAILED, SweepTask
from palm.scenario import document
from palm.scenario.checks.evaluate import worst_verdict
from palm.scenario.checks.verdict import CheckResult, Verdict
from palm.scenario.expectations import Custom
from palm.scenario.run.resending import CallKey, MessageKey
from palm.scenario.run.simulation import SETTLE_NS, Result, RunFailed, try_run
from palm.scenario.run.tracing import Tracing
from palm.scenario.scenario import Scenario, load, parse
from palm.sim.history import History
from palm.sim.kernel import NANOSECONDS
from palm.sim.places import function_place_of
from palm.sim.timeline.explain import explain
from palm.sim.timeline.model import Timeline

_NEVER = 10**9
_OWN_CHECKS = ("custom", "program")
_COVERAGE_CHECKS = ("sometimes ", "faults must-bite", "chaos must-bite")
_tolerant: dict[tuple[UUID, frozenset[MessageKey | CallKey]], tuple[set[Target], tuple[int, ...]]] = {}
"""The results of `_checks_that_allow_failure`. They outlive the copy of `Trials` that a worker process gets."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The run with one fault. If a check raised or the simulator failed, `result` is None and `error` says why.

    Attributes:
        result: The run's result. Its verdict leaves out the excused checks.
        broken: The checks that the run has broken, and that are not excused.
        excused: The checks that do not hold only because the fault has failed or held up messages.
        resent: The messages that the fault has failed, and that were sent again.
        failed: The other messages that it has failed.
        unexplained: The other messages of the load that failed after the fault.
        why_void: Why the run shows nothing although the fault has happened, or "".
    """

    task: SweepTask
    fault: Fault
    has_happened: bool
    result: Result | None
    error: str
    broken: list[Target]
    trace_hash: str
    simulated_s: float
    excused: tuple[CheckResult, ...] = ()
    resent: tuple[FailedMessage, ...] = ()
    failed: tuple[FailedMessage, ...] = ()
    unexplained: tuple[FailedMessage, ...] = ()
    why_void: str = ""

    @property
    def exit_code(self) -> int:
        return HARNESS_FAILED if self.result is None else self.result.verdict.exit_code

    @property
    def is_tried(self) -> bool:
        return self.has_happened and not self.why_void

    def excusing(self, checks: Collection[CheckResult]) -> Outcome:
        if self.result is None:
            return self
        excused = (*self.excused, *(check for check in checks if check not in self.excused))
        others = [check for check in self.result.checks if check not in excused]
        broken = [Target(check.check, check.subject) for check in others if check.verdict is Verdict.BROKEN]
        return replace(self, result=replace(self.result, verdict=worst_verdict(others)), broken=broken, excused=excused)

    @property
    def not_holding(self) -> list[CheckResult]:
        checks = () if self.result is None else self.result.checks
        return [check for check in checks if check.verdict is not Verdict.HOLDS and check not in self.excused]


class Trials:
    """Tries the faults of one scenario and seed."""

    def __init__(self, task: SweepTask, usual: Usual) -> None:
        self._task, self._usual = task, usual
        self._id = uuid4()

    def try_fault(self, fault: Fault) -> Outcome:
        """The step also makes the run longer. If that alone breaks a check, as when reservations expire, the run is
        repeated without its wait.
        """
        outcome = self._judge(fault)
        if not self._is_broken_by_time(outcome):
            return outcome
        outcome = self._judge(replace(fault, for_s=fault.at_s + 1))
        if (outcome.resent or fault.kind == "lose-reply") and self._is_broken_by_time(outcome):
            reason = f"the run then takes {outcome.simulated_s:.0f} s, after which its checks fail without any fault"
            return replace(outcome, broken=[], why_void=reason)
        return outcome

    def scenario_without(self, fault: Fault) -> Scenario:
        """Return the scenario with a step that never fires, but keeps the run going as the fault's does."""
        return self._scenario_with(replace(fault, nth=_NEVER, id=f"no-{fault.id}"))

    def account_of(self, outcome: Outcome, without_fault: Timeline) -> str:
        """Describe what followed the fault of a failed run, or return "" if the run cannot be repeated."""
        tracing = Tracing(is_whole=True, usual_ns=self._usual.longest_ns)
        result = try_run(self._scenario_with(outcome.fault), self._task.seed, tracing=tracing)
        if tracing.fault is None or not set(outcome.broken) <= set(failed_targets(result)):
            return ""
        # A delay that has caused a timeout is more than a change of timing.
        is_only_delayed = outcome.fault.kind == "delay" and not (outcome.failed or outcome.resent)
        explanation = explain(tracing.timeline, without_fault, is_only_delayed=is_only_delayed)
        return explanation.as_text_from(tracing.fault.step)

    def _is_broken_by_time(self, outcome: Outcome) -> bool:
        if not outcome.broken:
            return False
        scenario = self.scenario_without(replace(outcome.fault, for_s=None))
        # A step that never fires lasts until the settle period, and the run ends a little later.
        limit_ns = round(outcome.simulated_s * NANOSECONDS) - SETTLE_NS + scenario.clock.settle_ns
        clock = replace(scenario.clock, limit_ns=max(limit_ns, scenario.clock.settle_ns))
        expect = replace(scenario.expect, faults_must_have_effect=False)
        return set(outcome.broken) <= set(
            failed_targets(try_run(replace(scenario, clock=clock, expect=expect), self._task.seed))
        )

    def _judge(self, fault: Fault) -> Outcome:
        """A resend would hide what a failure leaves behind, so the checks that allow for one also judge without it."""
        outcome, resent = self._run(fault)
        if not resent:
            return outcome
        tolerant, positions = self._checks_that_allow_failure(resent)
        if tolerant:
            before, _ = self._run(replace(fault, resend=False, only_checks=positions))
            before = before.excusing([one for one in before.not_holding if (one.check, one.subject) not in tolerant])
            if before.broken:
                return before
        return outcome

    def _run(self, fault: Fault) -> tuple[Outcome, frozenset[MessageKey | CallKey]]:
        """Return the outcome of one run, and the messages that it has sent again."""
        scenario, tracing = self._scenario_with(fault), Tracing(usual_ns=self._usual.longest_ns)
        result = try_run(scenario, self._task.seed, tracing=tracing)
        injected, no_history = tracing.fault, History(entries=(), end_ns=result.history.end_ns)
        outcome = Outcome(
            task=self._task,
            fault=fault,
            has_happened=injected is not None and function_place_of(injected.step) == fault.aim.place,
            result=None if isinstance(result, RunFailed) else replace(result, history=no_history),
            error=str(result) if isinstance(result, RunFailed) else "",
            broken=failed_targets(result),
            trace_hash=result.trace_hash,
            simulated_s=result.history.end_ns / NANOSECONDS,
            resent=tuple(as_messages(tracing.resending.resent)),
            failed=tuple(as_messages(tracing.resending.explained)),
        )
        # The run as written has shown that the script's own faults and events happen. This fault may displace them.
        displaced = [check for check in outcome.not_holding if check.check.startswith(_COVERAGE_CHECKS)]
        outcome = outcome.excusing(displaced)
        if injected is None or fault.is_kill or not outcome.exit_code:
            return outcome, frozenset(tracing.resending.resent)
        if reason := self._why_program_gave_up(result, tracing):
            outcome = replace(outcome, broken=[], why_void=reason)
        elif isinstance(result, Result):
            outcome = self._with_excuses(outcome, Excuses(tracing, injected, result), scenario)
        return outcome, frozenset(tracing.resending.resent)

    def _with_excuses(self, outcome: Outcome, excuses: Excuses, scenario: Scenario) -> Outcome:
        outcome = replace(outcome, failed=tuple(excuses.failed), unexplained=tuple(excuses.unexplained))
        outcome = outcome.excusing([one for one in outcome.not_holding if excuses.covers(one, scenario, self._usual)])
        # Without a resend, a check that was written for kills would fail on a correct server.
        messages: Collection[MessageKey | CallKey]
        if excuses.unrepeatable and not excuses.is_stuck:
            messages, doubtful = excuses.unrepeatable, [one for one in outcome.not_holding if one.check != "tasks"]
        elif excuses.expired:
            messages, doubtful = excuses.expired, [one for one in outcome.not_holding if one.check in _OWN_CHECKS]
        else:
            return outcome
        tolerant = self._checks_that_allow_failure(frozenset(messages))[0] if doubtful else set()
        return outcome.excusing([check for check in doubtful if (check.check, check.subject) not in tolerant])

    def _why_program_gave_up(self, result: Result | RunFailed, tracing: Tracing) -> str:
        """A program that only drives the test can neither survive its own timeout nor be repeated."""
        assert tracing.fault is not None, "the fault has happened"
        step = tracing.fault.step
        errors = result.program_errors if isinstance(result, Result) else {}
        if errors.get(step.server) == "timeout" and step.done_ns < tracing.fault.until_ns:
            return f"the program {step.server} raised a timeout; let it retry"
        if step.execution is not None and not step.execution.outcome:
            return ""  # no timeout would have been long enough
        for name, end in result.history.programs.items():
            has_restarted_once = end.has_ended and end.starts == self._usual.starts.get(name, 1) + 1
            if has_restarted_once and name not in self._usual.job_programs:
                return f"a call of the program {name} timed out, so it started again; give the call a longer timeout"
        return ""

    def _checks_that_allow_failure(
        self, messages: frozenset[MessageKey | CallKey]
    ) -> tuple[set[Target], tuple[int, ...]]:
        """Return the user's own checks that pass if these messages fail before their first write or request, and the
        positions of the custom ones in `finally`.
        """
        if (self._id, messages) not in _tolerant:
            scenario = load(self._task.path)
            custom = {i: check for i, check in enumerate(scenario.expect.finally_) if isinstance(check, Custom)}
            passed = set[Target]()
            # A check may also expect what the function does before its first request, or its way of reporting errors.
            for is_refused in False, True:
                if len(passed) < len(custom) + len(scenario.programs):
                    passed |= self._checks_that_pass(messages, tuple(custom), is_refused=is_refused)
            positions = tuple(index for index, check in custom.items() if ("custom", check.run.class_name) in passed)
            _tolerant[self._id, messages] = passed, positions
        return _tolerant[self._id, messages]

    def _checks_that_pass(
        self, messages: frozenset[MessageKey | CallKey], positions: tuple[int, ...], *, is_refused: bool
    ) -> set[Target]:
        scenario = parse(document.write(with_only_checks(self._task.path, positions)), self._task.path)
        tracing = Tracing(refused=messages) if is_refused else Tracing(failing=messages)
        result = try_run(scenario, self._task.seed, tracing=tracing)
        refused = tracing.refused_calls[-len(messages) :]
        if (is_refused or refused) and not any(call.outcome == "raised" for call in refused):
            return set()
        if isinstance(result, RunFailed):  # one check has raised, which tells nothing about the others
            alone = [(index,) for index in positions if len(positions) > 1]
            return set().union(*(self._checks_that_pass(messages, one, is_refused=is_refused) for one in alone))
        passed = (check for check in result.checks if check.verdict is Verdict.HOLDS)
        return {Target(check.check, check.subject) for check in passed if check.check in _OWN_CHECKS}

    def _scenario_with(self, fault: Fault) -> Scenario:
        return parse(fault.added_to(self._task.path), self._task.path)


def save_failure(outcome: Outcome, explanation: str) -> Path:
    """Save the scenario with the fault's step and the seed, and return the new file."""
    task, target = outcome.task, outcome.broken[0]
    text = outcome.fault.added_to(task.path)
    return write_found(text, Path(task.path), task.seed, target, explanation, outcome.trace_hash, is_shrunk=False)

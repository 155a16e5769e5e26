"""Runs a scenario with one fault, judges the run, and saves or explains a failure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from palm import errors
from palm.core.text.printable import one_line
from palm.lab.faults.excuses import Excuses, FailedMessage, UsualResults, has_given_up
from palm.lab.faults.kinds import FaultKind
from palm.lab.faults.step import Fault, Witness
from palm.lab.faults.tracing import Trace
from palm.lab.shrink.candidates import Target, failed_targets
from palm.lab.shrink.saving import write_found
from palm.lab.sweep import HARNESS_FAILED, SweepTask
from palm.scenario.checks.evaluate import worst_verdict
from palm.scenario.checks.verdict import CheckResult, Verdict
from palm.scenario.run.simulation import Result, RunFailed, try_run
from palm.scenario.scenario import Scenario, parse
from palm.sim.history import History
from palm.sim.timeline.expected_errors import FaultSpan, is_timeout
from palm.sim.timeline.explain import explain
from palm.sim.timeline.model import Timeline

_NEVER = 10**9


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The run with one fault. If a check raised or the simulator failed, `result` is None and `error` says why.

    Attributes:
        result: The run's result. Its verdict leaves out the excused checks.
        broken: The checks that the run has broken, and that are not excused.
        excused: The checks that do not hold only because `failed` have no results.
        failed: The messages that ended with an error which the fault explains.
        unexplained: The other messages of the load that failed after the fault.
        has_failed_start: Whether the fault has kept an instance from starting, while another one has served.
        why_void: Why the run shows nothing although the fault has happened, or "".
    """

    task: SweepTask
    fault: Fault
    has_happened: bool
    result: Result | None
    error: str
    broken: list[Target]
    trace_hash: str
    excused: tuple[CheckResult, ...] = ()
    failed: tuple[FailedMessage, ...] = ()
    unexplained: tuple[FailedMessage, ...] = ()
    has_failed_start: bool = False
    why_void: str = ""

    @property
    def exit_code(self) -> int:
        return HARNESS_FAILED if self.result is None else self.result.verdict.exit_code

    @property
    def is_tried(self) -> bool:
        return self.has_happened and not self.why_void

    @property
    def has_failed_own_check(self) -> bool:
        """Whether a custom check or a program has failed, or a check has raised."""
        return self.result is None or any(target.check in ("custom", "program") for target in self.broken)


def try_fault(task: SweepTask, fault: Fault, usual: UsualResults | None = None) -> Outcome:
    """Run a scenario with a fault. `usual` is needed to excuse a `results` check after a delay or a refusal."""
    outcome = _judge(task, fault, usual or {})
    # The step also makes the run longer. If that alone breaks a check, as when reservations expire, keep it short.
    if outcome.broken and _judge(task, replace(fault, nth=_NEVER), {}).broken:
        return _judge(task, replace(fault, for_s=fault.at_s + 1), usual or {})
    return outcome


def save_failure(outcome: Outcome, explanation: str) -> Path:
    """Save the scenario with the fault's step and the seed, and return the new file."""
    task, target = outcome.task, outcome.broken[0]
    text = outcome.fault.added_to(task.path)
    return write_found(text, Path(task.path), task.seed, target, explanation, outcome.trace_hash, is_shrunk=False)


def trace_without_fault(outcome: Outcome) -> Timeline:
    _, trace = _run_traced(outcome.task, replace(outcome.fault, nth=_NEVER))
    return trace.timeline


def account_of(outcome: Outcome, without_fault: Timeline) -> str:
    """Describe what followed the fault of a failed run, or return "" if the run cannot be repeated."""
    result, trace = _run_traced(outcome.task, outcome.fault)
    if trace.step is None or not set(outcome.broken) <= set(failed_targets(result)):
        return ""
    # A delay that has caused a timeout is more than a change of timing.
    is_only_delayed = outcome.fault.kind is FaultKind.DELAY and not outcome.failed
    return explain(trace.timeline, without_fault, is_only_delayed=is_only_delayed).as_text_from(trace.step)


def _judge(task: SweepTask, fault: Fault, usual: UsualResults) -> Outcome:
    scenario, witness = _scenario_with(task, fault), Witness(fault)
    result = try_run(scenario, task.seed, watcher=witness)
    no_history = History(entries=(), end_ns=result.history.end_ns)
    outcome = Outcome(
        task=task,
        fault=fault,
        has_happened=witness.location == fault.location and bool(result.history.touched.get(fault.id)),
        result=None if isinstance(result, RunFailed) else replace(result, history=no_history),
        error=str(result) if isinstance(result, RunFailed) else "",
        broken=failed_targets(result),
        trace_hash=result.trace_hash,
    )
    if fault.kind.is_kill or not outcome.has_happened or not outcome.exit_code:
        return outcome
    if witness.was_answered:  # any error that has followed is the user's own, as after a race
        return _with_excuses(outcome, scenario, usual)
    # A supervisor would restart these processes, but a scenario does not.
    if witness.has_other_instance and outcome.has_failed_own_check:
        return replace(outcome, has_failed_start=True)
    if witness.start_error is not None:
        reason = f"the instance failed to start, and a scenario does not restart it: {witness.start_error}"
        return _voided(outcome, reason, "give the server a second instance")
    if isinstance(result, Result) and _has_timed_out_program(result, fault):
        reason = "a program raised a timeout, and a scenario does not restart it"
        return _voided(outcome, reason, "let the program retry")
    return _with_excuses(outcome, scenario, usual)


def _voided(outcome: Outcome, reason: str, remedy: str) -> Outcome:
    """Set a run aside. A custom check may have failed only because a process is gone, or for a bug, so it is named."""
    if outcome.result is None:
        failures = [outcome.error]
    else:
        custom = [check for check in outcome.result.checks if check.check == "custom"]
        failures = [check.why for check in custom if check.verdict is Verdict.BROKEN]
    if failures:
        reason += f"; a check then failed ({one_line(failures[0])}); to see whether that is a bug, {remedy}"
    return replace(outcome, broken=[], why_void=reason)


def _has_timed_out_program(result: Result, fault: Fault) -> bool:
    error_types = result.program_errors.get(fault.location.server, ())
    is_assertion = error_types[:1] == (AssertionError.__name__,)
    is_passed_on = errors.HandlerFailed.__name__ in error_types
    return not (is_assertion or is_passed_on) and is_timeout(error_types, "")


def _with_excuses(outcome: Outcome, scenario: Scenario, usual: UsualResults) -> Outcome:
    result, trace = _run_traced(outcome.task, outcome.fault)
    if trace.span is None or failed_targets(result) != outcome.broken:
        return outcome
    if trace.was_answered and _has_waited_in_vain(outcome, trace.span):
        return outcome
    excuses = Excuses(trace, trace.span, result.history)
    outcome = replace(outcome, failed=tuple(excuses.failed), unexplained=tuple(excuses.unexplained))
    if outcome.result is None or isinstance(result, RunFailed):
        return outcome
    checks = outcome.result.checks
    not_holding = [check for check in checks if check.verdict is not Verdict.HOLDS]
    excused = tuple(check for check in not_holding if excuses.covers(check, scenario, result, usual))
    others = [check for check in checks if check not in excused]
    return replace(
        outcome,
        result=replace(outcome.result, verdict=worst_verdict(others)),
        broken=[Target(check.check, check.subject) for check in others if check.verdict is Verdict.BROKEN],
        excused=excused,
    )


def _has_waited_in_vain(outcome: Outcome, fault: FaultSpan) -> bool:
    """Whether the delayed call has timed out long after it should have ended, as when it has missed a notification."""
    call = fault.execution
    if call is None or call.ended_ns is None or not has_given_up(call):
        return False
    # After its delay, the call may wait as long again behind the messages that have overtaken it.
    lost_ns = 2 * (fault.until_ns - fault.at_ns)
    if call.ended_ns <= fault.at_ns + lost_ns:
        return False
    for usual in trace_without_fault(outcome).executions:
        if (usual.instance, usual.began_ns, usual.payload) == (call.instance, call.began_ns, call.payload):
            return usual.ended_ns is not None and call.ended_ns > usual.ended_ns + lost_ns
    return False


def _run_traced(task: SweepTask, fault: Fault) -> tuple[Result | RunFailed, Trace]:
    scenario = _scenario_with(task, fault)
    trace = Trace(fault, [program.id for program in scenario.programs])
    return try_run(scenario, task.seed, watcher=trace), trace


def _scenario_with(task: SweepTask, fault: Fault) -> Scenario:
    return parse(fault.added_to(task.path), task.path)

"""Finds the messages that a delay or a refusal has failed, and the checks that fail only for lack of their results.

A correct server may pass such an error on to its caller. A custom check is never excused, because only its author knows
what a failed message may leave behind. Nor does a failed task excuse anything, since nobody was told.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import NamedTuple

from palm import errors
from palm.lab.faults.tracing import MessageKey, Sender, Trace
from palm.scenario.checks.checkers import never
from palm.scenario.checks.evaluate import run_check
from palm.scenario.checks.verdict import CheckResult, Verdict
from palm.scenario.expectations import CHECKS, ExactlyOnce, ExpectedResults, Goodput
from palm.scenario.run.simulation import Result
from palm.scenario.scenario import Scenario
from palm.sim.history import Entry, EntryKind, History, belongs_to_job, results_of
from palm.sim.kernel import FOREVER, NANOSECONDS
from palm.sim.timeline.expected_errors import RECOVERY_NS, FaultSpan, has_own_error, is_timeout, may_raise
from palm.sim.timeline.model import Execution

UsualResults = Mapping[MessageKey, Sequence[bytes]]
"""The results of each message without a fault. A generator may have any number."""

_NEEDS_ENOUGH_RESULTS = ("in-order", "per-key-order", "latency")
"""The checks that are inconclusive if too few results were delivered."""
_FAILURES = (EntryKind.FAILED, EntryKind.EXPIRED)
_HANDLER_FAILED = errors.HandlerFailed.__name__
_CANCELLATION_NS = NANOSECONDS // 2
"""A caller that gets an error may cancel its other calls. Those that end this soon after a fault were not stuck."""


class FailedMessage(NamedTuple):
    """A message whose caller got an error after the fault."""

    caller: str
    """The job of the load, or the program."""
    sequence: int
    error: str


class Excuses:
    """The errors of one run that its fault explains.

    Attributes:
        failed: The messages of the load with such an error, and then those of the programs.
        unexplained: The other messages of the load that have failed since the fault.
    """

    def __init__(self, trace: Trace, fault: FaultSpan, history: History) -> None:
        self._trace, self._fault, self._history = trace, fault, history
        self._executions = trace.timeline.executions
        entries = history.entries
        self._sent_ns = {(entry.job, entry.sequence): entry.at for entry in entries if entry.kind is EntryKind.SENT}
        self._failures = [entry for entry in entries if entry.kind in _FAILURES and entry.at >= fault.at_ns]
        self._is_stuck = self._has_stuck_function()
        self._explained = self._find_explained_calls()
        self._ends = self._find_explained_ends()
        self._in_programs = self._find_failures_in_programs()
        self.failed = [*map(_as_message, self._ends), *self._in_programs]
        explained_ends = set(self._ends)
        self.unexplained = [_as_message(end) for end in self._failures if end.job and end not in explained_ends]

    def covers(self, check: CheckResult, scenario: Scenario, result: Result, usual: UsualResults) -> bool:
        """Whether a check that does not hold would hold if the failed messages had their results."""
        if self._is_stuck:
            return False
        if check.check == "program":
            return self._covers_program(check.subject, result.program_errors.get(check.subject, ()))
        if not self._ends:
            return False
        if check.check in _NEEDS_ENOUGH_RESULTS:
            has_lost_result = any(belongs_to_job(end.job, check.subject) for end in self._ends)
            return check.verdict is Verdict.INCONCLUSIVE and has_lost_result
        if check.check == "results":
            return self._covers_results(check.subject, scenario, usual)
        verdicts = self._verdicts_if_delivered(check, scenario)
        return set(verdicts) == {Verdict.HOLDS}

    # -- checks -------------------------------------------------------------------------------------------------------

    def _covers_program(self, name: str, error_types: tuple[str, ...]) -> bool:
        # Any other exception is like a failed custom check, even if the program raises it while handling a failure.
        own_types = list(takewhile(lambda kind: kind != object.__name__, error_types))
        if errors.MessageFailed.__name__ not in own_types:
            return False
        # The program may have handled the error that the fault has caused, so only its last one counts.
        last = self._last_error_of(name)
        if last is not None and last not in self._explained:
            return False
        is_hit = any(caller == name for caller, _ in self._trace.hit) and self._has_refused_middleware()
        has_failed_call = is_hit or any(failed.caller == name for failed in self._in_programs)
        if has_failed_call and _HANDLER_FAILED in own_types:
            return True
        return self._has_timed_out_call_of(name)

    def _last_error_of(self, program: str) -> Execution | None:
        """Return the last call of a program that has raised since the fault."""
        calls = self._calls_of(program)
        raised = [call for call in calls if has_own_error(call) and (call.ended_ns or 0) >= self._fault.at_ns]
        return max(raised, key=lambda call: call.ended_ns or 0, default=None)

    def _has_timed_out_call_of(self, program: str) -> bool:
        """Whether the last failure outside the load is a timeout, and the fault has held up a call of the program."""
        ends = [entry for entry in self._failures if not entry.job]
        if not ends or not _is_timeout(ends[-1]):
            return False
        calls = [call for call in self._calls_of(program) if _is_during(self._fault.at_ns, call)]
        return bool(calls) and self._explains_timeout(ends[-1], calls)

    def _covers_results(self, job: str, scenario: Scenario, usual: UsualResults) -> bool:
        [block] = [block for block in scenario.load if block.id == job]
        checks = [
            check for check in scenario.expect.finally_ if isinstance(check, ExpectedResults) and check.job == job
        ]
        for name in block.client_job_names:
            failed = {end.sequence for end in self._ends if end.job == name}
            # Counting is not enough: after a timeout, each later message may get the reply of the one before.
            lost = Counter(result for sequence in failed for result in usual.get((name, sequence), ()))
            lost -= Counter(results_of(item for item in self._history.received[name] if item.sequence in failed))
            received = Counter(self._history.results[name])
            for check in checks:
                expected = Counter(check.expected)
                if not received <= expected <= received + lost:
                    return False
        return True

    def _verdicts_if_delivered(self, result: CheckResult, scenario: Scenario) -> list[Verdict]:
        ends = {*self._ends, *self._ends_of_nested_calls()}
        entries = [end._replace(kind=EntryKind.DELIVERED) if end in ends else end for end in self._history.entries]
        history, jobs = replace(self._history, entries=entries), {job.id: job for job in scenario.load}
        again = [never(event, history) for event in scenario.expect.never]
        for check in scenario.expect.finally_:
            is_same = type(check) is CHECKS.get(result.check)
            if isinstance(check, ExactlyOnce | Goodput) and is_same and check.job == result.subject:
                names = jobs[check.job].client_job_names
                again += [run_check(replace(check, job=name), history, {}, jobs) for name in names]
        return [other.verdict for other in again if other.check == result.check]

    # -- messages -----------------------------------------------------------------------------------------------------

    def _find_explained_ends(self) -> list[Entry]:
        calls = self._calls_by_message(Sender.LOAD)
        ends = []
        # A message that is sent later may wait behind one that has failed, but must not fail once the backlog is gone.
        backlog_ends_ns = self._fault.end_ns
        for entry in self._failures:
            key = entry.job, entry.sequence
            is_in_backlog = key in self._trace.hit or self._sent_ns.get(key, FOREVER) < backlog_ends_ns
            is_behind_stuck_function = self._is_stuck and key not in self._trace.hit
            if not entry.job or not is_in_backlog or is_behind_stuck_function:
                continue
            if self._explains_end(entry, calls.get(key, [])):
                ends.append(entry)
                backlog_ends_ns = max(backlog_ends_ns, entry.at)
        return ends

    def _ends_of_nested_calls(self) -> list[Entry]:
        """Return the failures that servers got while a failed message was in flight. Their jobs have no names."""
        spans = [(self._sent_ns[end.job, end.sequence], end.at) for end in self._ends]
        unnamed = [entry for entry in self._failures if not entry.job]
        return [entry for entry in unnamed if any(start <= entry.at <= end for start, end in spans)]

    def _explains_end(self, end: Entry, calls: list[Execution]) -> bool:
        is_hit = (end.job, end.sequence) in self._trace.hit
        if end.kind is EntryKind.EXPIRED:
            return self._explains_timeout(end, calls)
        # Only the last try of a stage counts: a retry that fails in another way has a bug of its own.
        last_tries = {(call.function, call.payload): call for call in calls if call.began_ns <= end.at}.values()
        raised = [call for call in last_tries if has_own_error(call) and (call.ended_ns or 0) <= end.at]
        if raised:
            return all(call in self._explained for call in raised)
        if is_hit and self._has_refused_middleware():
            return True
        # No function has raised, so PALM has failed the message, as when the function's `timeout` expires.
        return _is_timeout(end) and self._explains_timeout(end, calls)

    def _explains_timeout(self, end: Entry, calls: list[Execution]) -> bool:
        """A timeout is explained if it came soon after the fault, and the calls that it left behind ended properly."""
        if end.at > self._fault.end_ns + RECOVERY_NS:
            return False
        hit = [] if self._fault.execution is None else [self._fault.execution]
        for call in (*hit, *calls):
            if not call.outcome or (has_own_error(call) and call not in self._explained):
                return False
        return True

    def _find_failures_in_programs(self) -> list[FailedMessage]:
        last_tries = {call.message: call for call in self._executions if self._is_from(call, Sender.PROGRAM)}
        return [
            FailedMessage(program, sequence, call.result)
            for call in last_tries.values()
            if call in self._explained
            for program, sequence in self._trace.messages[call]
        ]

    def _calls_of(self, program: str) -> list[Execution]:
        messages = self._calls_by_message(Sender.PROGRAM)
        return [call for (caller, _), calls in messages.items() if caller == program for call in calls]

    def _calls_by_message(self, sender: Sender) -> dict[MessageKey, list[Execution]]:
        calls: dict[MessageKey, list[Execution]] = {}
        for call in self._executions:
            for key in self._trace.messages[call] if self._is_from(call, sender) else ():
                calls.setdefault(key, []).append(call)
        return calls

    # -- calls --------------------------------------------------------------------------------------------------------

    def _find_explained_calls(self) -> set[Execution]:
        """Return the calls whose exception the fault explains, also through the servers that they have called."""
        explained = set()
        nested = [call for call in self._executions if self._is_from(call, Sender.SERVER)]
        # Each failure has one caller, so it cannot also explain another message that has failed at the same time.
        callers_left = {call: len(self._trace.messages[call]) for call in nested}
        has_middleware_error = self._trace.hit_sender is Sender.SERVER and self._has_refused_middleware()
        for call in sorted(filter(has_own_error, self._executions), key=lambda call: call.ended_ns or 0):
            if may_raise(call, self._fault) or self._was_handed_refusal(call):
                explained.add(call)
                continue
            if _HANDLER_FAILED not in call.error_types:
                continue
            candidates = (inner for inner in nested if callers_left[inner] and _is_during(inner.began_ns, call))
            causes = (inner for inner in candidates if inner in explained or self._has_timed_out(inner, call))
            if (cause := next(causes, None)) is not None:
                callers_left[cause] -= 1
                explained.add(call)
            elif has_middleware_error and _is_during(self._fault.at_ns, call):
                has_middleware_error = False
                explained.add(call)
        return explained

    def _has_stuck_function(self) -> bool:
        """Whether a function of the instance that was hit has only timed out since, as when an error leaks a lock.

        Messages that wait behind the fault may time out too, but only for as long again as the fault has lasted.
        """
        fault, hit = self._fault, self._fault.execution
        if hit is None:
            return False
        later = [call for call in self._executions if call.instance == hit.instance]
        later = [call for call in later if (call.ended_ns or 0) > fault.end_ns]
        working = {call.function for call in later if call.outcome == "returned"}
        late_ns = fault.end_ns + max(fault.end_ns - fault.at_ns, _CANCELLATION_NS)
        late = [call for call in later if (call.ended_ns or 0) > late_ns and call.function not in working]
        return any(map(has_given_up, late))

    def _was_handed_refusal(self, call: Execution) -> bool:
        """Whether a call has raised the refusal of a shared request, such as a flush or the commit of `aenqueue`."""
        step, hit = self._trace.step, self._fault.execution
        if self._fault.name != "refuse" or step is None:
            return False
        if call.instance != step.instance or not _is_during(self._fault.at_ns, call):
            return False
        if step.is_journal:
            return errors.JournalError.__name__ in call.error_types
        # An exception keeps its line when a future passes it on. Another error at that line is not the refusal.
        is_same_error = hit is None or step.is_in_background or call.result == hit.result
        return is_same_error and step.source is not None and call.line == step.source

    def _has_timed_out(self, inner: Execution, caller: Execution) -> bool:
        """Whether a delay has kept a nested call running until its caller failed, or until it was cancelled."""
        if self._fault.name != "delay" or not inner.outcome or has_own_error(inner):
            return False
        ended_ns = inner.ended_ns or 0
        was_cut_short = inner.outcome != "returned" or ended_ns >= (caller.ended_ns or 0)
        return was_cut_short and inner.began_ns <= self._fault.end_ns and ended_ns >= self._fault.at_ns

    def _has_refused_middleware(self) -> bool:
        """Whether a request was refused before its message's function began, or after it had ended."""
        call = self._fault.execution
        is_outside = call is None or (call.ended_ns or FOREVER) <= self._fault.at_ns
        return self._fault.name == "refuse" and is_outside

    def _is_from(self, call: Execution, sender: Sender) -> bool:
        return self._trace.senders.get(call) is sender


def _as_message(end: Entry) -> FailedMessage:
    return FailedMessage(end.job, end.sequence, end.detail or end.kind.value)


def _is_timeout(end: Entry) -> bool:
    kind, _, _ = end.detail.partition(":")  # a history has an error only in the form `Kind: text`
    return end.kind is EntryKind.EXPIRED or is_timeout([kind], "")


def has_given_up(call: Execution) -> bool:
    """Whether a call was cancelled, or has raised a timeout."""
    return call.outcome == "raised" and (not has_own_error(call) or is_timeout(call.error_types, call.result))


def _is_during(time_ns: int, call: Execution) -> bool:
    return call.began_ns <= time_ns <= (call.ended_ns or FOREVER)


def results_by_message(history: History) -> UsualResults:
    results: dict[MessageKey, list[bytes]] = {}
    for job, items in history.received.items():
        for item in items:
            if item.result is not None:
                results.setdefault((job, item.sequence), []).append(item.result)
    return results

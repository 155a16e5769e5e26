"""Finds the built-in checks that fail only because a fault has held up a message, or failed one for good.

A correct server may pass such an error on to its caller, who cannot send an `at_most_once` or an expired message again.
A failed task excuses nothing else, since nobody was told.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from palm.lab.faults.plan import Usual
from palm.scenario.checks.checkers import never
from palm.scenario.checks.evaluate import run_check
from palm.scenario.checks.verdict import CheckResult, Verdict
from palm.scenario.expectations import ExactlyOnce, ExpectedResults
from palm.scenario.run.resending import CallKey, MessageKey
from palm.scenario.run.simulation import Result
from palm.scenario.run.tracing import Tracing
from palm.scenario.scenario import Scenario
from palm.search.judge import RECOVERY_NS, Fault
from palm.sim.history import Entry, EntryKind, belongs_to_job, results_of
from palm.sim.kernel import FOREVER, NANOSECONDS

_FAILURES = (EntryKind.FAILED, EntryKind.EXPIRED)
_CANCELLATION_NS = NANOSECONDS // 2
"""A caller that gets an error may cancel its other calls. Those that end this soon after a fault were not stuck."""


class FailedMessage(NamedTuple):
    """A message that got an error after the fault."""

    caller: str
    """The job of the load, or the program."""
    sequence: int
    error: str


class Excuses:
    """The failures of one run that its fault explains.

    Attributes:
        failed: The messages that such a failure has ended.
        expired: Those that have passed their deadline.
        unrepeatable: The calls that such a failure has ended for good, and that no caller can send again.
        unexplained: The other messages of the load that have failed since the fault.
    """

    def __init__(self, tracing: Tracing, fault: Fault, result: Result) -> None:
        self._tracing, self._fault, self._result = tracing, fault, result
        entries, resending = result.history.entries, tracing.resending
        self._failures = [entry for entry in entries if entry.kind in _FAILURES and entry.at >= fault.at_ns]
        self._keys = {(key.caller, key.sequence): key for key in resending.calls}
        self.is_stuck = self._has_stuck_function()
        expiries = self._explained_expiries()
        self.expired = [self._keys[end.job, end.sequence] for end in expiries if (end.job, end.sequence) in self._keys]
        if any(
            not end.job and end.kind is EntryKind.EXPIRED for end in self._failures
        ):  # a program's jobs have no names
            hit = (key for key, calls in resending.calls.items() if fault.step.execution in calls)
            self.expired += [key for key in hit if key.caller in result.history.programs]
        self.unrepeatable = self._find_unrepeatable()
        self.failed = [*as_messages(resending.explained), *map(_as_message, expiries)]
        failed = {message[:2] for message in self.failed}
        self._ends = [end for end in self._failures if (end.job, end.sequence) in failed]
        self.unexplained = [_as_message(end) for end in self._failures if end.job and end not in self._ends]

    def covers(self, check: CheckResult, scenario: Scenario, usual: Usual) -> bool:
        """Whether a check that does not hold would hold if the failed messages had their results in time."""
        if self.is_stuck:
            return False
        if check.check == "tasks":  # it cannot have `retries`, and its author has chosen to risk a loss
            raised = [
                call
                for call in self._tracing.timeline.executions
                if call.function == check.subject and call.has_own_error
            ]
            is_explained = raised and all(call in self._tracing.judge.causes for call in raised)
            return bool(is_explained) and check.subject in self._tracing.at_most_once
        if check.check == "program":
            return self._covers_program(check.subject)
        if check.check in ("in-order", "per-key-order", "latency", "goodput"):
            is_late = self._fault.is_long or bool(self._tracing.resending.resent)
            has_lost_result = any(belongs_to_job(end.job, check.subject) for end in self._ends)
            needs_results = check.verdict is Verdict.INCONCLUSIVE or check.check == "goodput"
            return is_late or (has_lost_result and needs_results)
        if check.check == "results":
            return self._covers_results(check.subject, scenario, usual)
        return set(self._verdicts_if_delivered(check, scenario)) == {Verdict.HOLDS}

    def _covers_program(self, name: str) -> bool:
        """Any exception but a message's own is like a failed custom check, even if it is raised while handling one."""
        if self._result.program_errors.get(name) != "failed message" or self._has_unexplained_error():
            return False
        return name in {message.caller for message in self.failed} | {key.caller for key in self.expired}

    def _covers_results(self, job: str, scenario: Scenario, usual: Usual) -> bool:
        [block] = [block for block in scenario.load if block.id == job]
        history, checks = self._result.history, scenario.expect.finally_
        for name in block.client_job_names:
            failed = {end.sequence for end in self._ends if end.job == name}
            # Counting is not enough: after a timeout, each later message may get the reply of the one before.
            lost = Counter(result for sequence in failed for result in usual.results.get((name, sequence), ()))
            lost -= Counter(results_of(item for item in history.received[name] if item.sequence in failed))
            received = Counter(history.results[name])
            for check in (check for check in checks if isinstance(check, ExpectedResults) and check.job == job):
                if not received <= Counter(check.expected) <= received + lost:
                    return False
        return True

    def _verdicts_if_delivered(self, result: CheckResult, scenario: Scenario) -> list[Verdict]:
        # The jobs of servers and programs have no names.
        nested = [] if self._has_unexplained_error() else [end for end in self._failures if not end.job]
        ends, history = {*self._ends, *nested}, self._result.history
        entries = [end._replace(kind=EntryKind.DELIVERED) if end in ends else end for end in history.entries]
        history, jobs = replace(history, entries=entries), {job.id: job for job in scenario.load}
        again = [never(event, history) for event in scenario.expect.never]
        for check in scenario.expect.finally_:
            if isinstance(check, ExactlyOnce) and check.job == result.subject:
                names = jobs[check.job].client_job_names
                again += [run_check(replace(check, job=name), history, {}, jobs) for name in names]
        return [other.verdict for other in again if other.check == result.check]

    def _find_unrepeatable(self) -> set[CallKey]:
        causes, unrepeatable = self._tracing.judge.causes, self._tracing.resending.unrepeatable
        failed = {call for call in causes if call in unrepeatable}
        # A try of the function's own `retries` follows the failed one in the same message.
        last_tries = {call.message: call for call in self._tracing.timeline.executions} if failed else {}
        return {CallKey.of(call) for call in failed if last_tries[call.message].outcome != "returned"}

    def _explained_expiries(self) -> list[Entry]:
        """A message that is sent later may wait behind the fault, but must not expire once the backlog is gone."""
        fault, resending, history = self._fault, self._tracing.resending, self._result.history
        sent_ns = {(entry.job, entry.sequence): entry.at for entry in history.entries if entry.kind is EntryKind.SENT}
        expiries, backlog_ends_ns = [], fault.end_ns
        for end in (end for end in self._failures if end.job and end.kind is EntryKind.EXPIRED):
            key = self._keys.get((end.job, end.sequence))
            is_in_backlog = key in resending.resent or sent_ns.get((end.job, end.sequence), FOREVER) <= backlog_ends_ns
            calls = [] if key is None else resending.calls[key]
            is_in_time = end.at <= fault.end_ns + RECOVERY_NS
            if is_in_backlog and is_in_time and not any(map(self._tracing.judge.is_unexplained, calls)):
                expiries.append(end)
                backlog_ends_ns = max(backlog_ends_ns, end.at)
        return expiries

    def _has_unexplained_error(self) -> bool:
        since = (call for call in self._tracing.timeline.executions if (call.ended_ns or 0) >= self._fault.at_ns)
        return any(self._tracing.judge.is_unexplained(call) and not call.answer for call in since)

    def _has_stuck_function(self) -> bool:
        """Whether the call that was hit has never ended, or a function of its instance has only failed since, as when
        an error leaks a lock. Messages that wait behind the fault may time out too, for as long again as it has lasted.
        """
        fault, hit = self._fault, self._fault.step.execution
        if hit is None or not hit.outcome:
            return hit is not None
        later = [call for call in self._tracing.timeline.executions if call.instance == hit.instance]
        later = [call for call in later if (call.ended_ns or 0) > fault.end_ns and not call.answer]
        working = {call.function for call in later if call.outcome == "returned"}
        late_ns = fault.end_ns + max(fault.end_ns - fault.at_ns, _CANCELLATION_NS)
        late = [call for call in later if (call.ended_ns or 0) > late_ns and call.outcome == "raised"]
        gave_up = (call for call in late if call.is_cancelled or call in self._tracing.judge.causes)
        return any(call.function not in working for call in gave_up)


def as_messages(errors: Mapping[MessageKey, str] | Mapping[MessageKey | CallKey, str]) -> list[FailedMessage]:
    return [FailedMessage(key.caller, key.sequence, error) for key, error in errors.items()]


def _as_message(end: Entry) -> FailedMessage:
    return FailedMessage(end.job, end.sequence, end.detail or end.kind.value)

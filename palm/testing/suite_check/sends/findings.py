"""Applies the rules about sends to the runs of a replay, and explains what they find. Arguments are never shown."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from palm.sim.timeline.explain import all_steps, cite, location
from palm.sim.timeline.model import Step
from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.sites import function_at
from palm.testing.findings.finding_text import wrapped
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.advice import describe_lock
from palm.testing.suite_check.replay.blame import function_name, race_behind
from palm.testing.suite_check.replay.findings import subject_of
from palm.testing.suite_check.replay.locks.table import Lock, common_lock
from palm.testing.suite_check.replay.redaction import Redaction
from palm.testing.suite_check.replay.runs import ReplayRun, Runs
from palm.testing.suite_check.replay.verdicts import CONFIRMING_TWINS_LATE_S, DISABLED_LOCK, ERRORS
from palm.testing.suite_check.results import SuiteFinding
from palm.testing.suite_check.sends.double_sends import Excess, excesses
from palm.testing.suite_check.sends.early_messages import EarlyMessage, early_messages
from palm.testing.suite_check.sends.model import Send, lines_of

DOUBLE_SEND, EARLY_MESSAGE = "double send", "early message"

_SEND_ONCE = (
    "Send only if a conditional UPDATE has changed a row, or give both sends the same idempotency key, if the receiver "
    "supports one."
)
_SEND_UNDER_LOCK = (
    "Give both sends the same idempotency key, or lock the row from the check until it is marked as done."
)
"""A task that marked the row first would lose the send if it were killed in between."""
_ON_COMMIT = "Send it after the commit, which in Django is `transaction.on_commit`."


class SendRules:
    """Judges the runs that have been made so far, and makes more only to confirm a finding.

    Args:
        found: The findings about rows and statuses, by their runs, which are redacted already.
        is_strict: Whether the findings that rest on no guess are errors.
    """

    def __init__(
        self, runs: Runs, requests: Sequence[Request], found: Mapping[ReplayRun, SuiteFinding], *, is_strict: bool
    ) -> None:
        self._runs, self._requests, self._found, self._is_strict = runs, requests, found, is_strict
        self._is_pair = requests[0] is not requests[1]
        self._redacted = set(found)

    def findings(self) -> Iterator[SuiteFinding]:
        if not self._is_pair:
            yield from map(self._explain_early, list(early_messages(self._runs, self._runs.serial_runs[-1])))
        if any(map(self._excesses_in, self._runs.overlapped_runs)):
            # The application may send only now and then, by chance or by the time.
            for late_s in CONFIRMING_TWINS_LATE_S:
                self._runs.serial((0, 1), late_s=late_s)
            for run in list(filter(self._excesses_in, self._runs.overlapped_runs)):
                yield from self._double_sends_in(run)

    def _excesses_in(self, run: ReplayRun) -> list[Excess]:
        # The fix for a run's wrong rows or statuses usually ends its double send too.
        has_error = run in self._found and self._found[run].is_error
        if has_error or run.fault_step is None:
            return []
        return excesses(run.sends, (serial.sends for serial in self._runs.serial_runs))

    def _double_sends_in(self, run: ReplayRun) -> list[SuiteFinding]:
        lock = common_lock(run.locks)
        if lock is not None:
            locked = self._runs.overlapped(*self._runs.overlapped_runs[run], enforces_locks=True)
            if self._excesses_in(locked):
                run, lock = locked, None
            elif run in self._found:  # which asks about that lock already
                return []
        return [self._explain_excess(run, excess, lock) for excess in self._excesses_in(run)]

    def _explain_excess(self, run: ReplayRun, excess: Excess, lock: Lock | None) -> SuiteFinding:
        assert run.fault_step is not None, "the first request was held"
        race = race_behind(run, (), self._runs.serial_runs[:2])
        self._redact(run)
        decision = run.fault_step if race is None else race.read
        subject, actual, expected = subject_of(self._requests), _times(excess.actual), _times(excess.expected)
        sentences = [
            f"{subject} at once send `{excess.send.call.name}` {actual}, but one after the other only {expected}.",
            f"It is sent at {_cite_send(excess.send, decision)}.",
            f"One ran while the other was about to execute {cite(run.fault_step)}.",
        ]
        if lock is not None:
            return self._finding(DISABLED_LOCK, run, excess.send, decision, [*sentences, describe_lock(lock)])
        advice = _SEND_ONCE if self._requests[0].delivery is None else _SEND_UNDER_LOCK
        return self._finding(DOUBLE_SEND, run, excess.send, decision, [*sentences, advice])

    def _explain_early(self, early: EarlyMessage) -> SuiteFinding:
        self._redact(early.run)
        sentences = [
            f"`{early.send.call.name}` holds the key of a new row in {early.table} that is not committed yet.",
            f"It is sent at {_cite_send(early.send, early.insert)}, and a quick worker would not find the row.",
            _ON_COMMIT,
        ]
        return self._finding(EARLY_MESSAGE, early.run, early.send, early.insert, sentences)

    def _finding(self, kind: str, run: ReplayRun, send: Send, statement: Step, sentences: list[str]) -> SuiteFinding:
        lines = _responsible_lines(send, statement)
        functions = "+".join(dict.fromkeys(map(function_name, lines)))
        cause = f"{functions or self._requests[-1].endpoint}:{send.call.name.replace(' ', '-')}"
        is_error = self._is_strict and not send.call.is_guess and kind != DISABLED_LOCK
        rank = len(ERRORS) - 1 if is_error else len(ERRORS)
        text = wrapped([*sentences, *_describe_guess(send)])
        blamed = [(line.file, line.line) for line in lines[:1]]
        return SuiteFinding(cause, kind, is_error, rank, text, all_steps(run.timeline), racing_lines=blamed)

    def _redact(self, run: ReplayRun) -> None:
        if run not in self._redacted:
            self._redacted.add(run)
            Redaction(self._requests, run.facts, self._runs.database.rows()).apply_to(run.timeline)


def _cite_send(send: Send, statement: Step) -> str:
    """Give the location of a send and of its callers, but not their code, which has the arguments."""
    lines = lines_of(send.step)
    callers = [line for line in reversed(_responsible_lines(send, statement)) if line in lines]
    return ", called from ".join(map(location, dict.fromkeys([*lines[-1:], *callers]))) or "a line of a library"


def _describe_guess(send: Send) -> list[str]:
    return [f"Only its name suggests that `{send.call.name}` sends something."] if send.call.is_guess else []


def _responsible_lines(send: Send, statement: Step) -> tuple[SourceLine, ...]:
    """Return the line in the innermost function that leads to both the send and the statement, and the next one.

    The send's own line is often in a wrapper that sends all of a project's mail.
    """
    lines, others = lines_of(send.step), lines_of(statement)
    functions = {(line.file, function_at(line)) for line in others}
    common = [index for index, line in enumerate(lines) if (line.file, function_at(line)) in functions]
    # A callback such as that of `on_commit` may run after the view has returned.
    return lines[common[-1] :][:2] if common else (*others[:1], *others[-1:], *lines[:1])


def _times(count: int) -> str:
    return {1: "once", 2: "twice"}.get(count, f"{count} times")

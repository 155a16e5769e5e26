"""Decides whether an injected fault explains an error, because even a correct server could raise it.

For example, if a service refuses a request, a correct server may fail the message that needed it. The caller is told,
and can retry. The cause of a function's exception is recorded when it is raised, from the exception itself and from
what the function was doing.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from traceback import walk_tb

from palm import errors
from palm.core.application_errors import label_of
from palm.search.faults import LONG_FAULTS, SHORT_DELAY_MS
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.functions import causes
from palm.sim.timeline.model import Execution, Step, Timeline
from palm.sim.user_code.effects import current_process

RECOVERY_NS = 30 * NANOSECONDS
"""The time that the cluster has to recover after a fault. A later timeout is a bug."""

DOCUMENTED_ERRORS = (errors.FateUnknown, errors.DeadLettered, errors.ClientKilled)
"""The errors that PALM is documented to raise after a crash."""
TIMEOUT_ERRORS = (
    errors.WaitTimeout,
    errors.DeadlineExpired,
    errors.NoSuchServer,
    errors.StoreUnavailable,
    errors.RegistryUnavailable,
)
_POSTGRES_TIMEOUTS = ("55P03", "57014", "25P03")
"""The SQLSTATE codes of `lock_timeout`, `statement_timeout` and `idle_in_transaction_session_timeout`."""
_CLEANUP_NS = NANOSECONDS // 100
"""How long an exception may take to leave a function, as when a transaction is rolled back."""


@dataclass(eq=False, slots=True)
class Fault:
    """A fault that has been injected at a step, and the time for which it lasts."""

    kind: str
    step: Step
    at_ns: int
    until_ns: int

    @property
    def end_ns(self) -> int:
        """The end of the fault, or of the call that it has hit if that is later."""
        call = self.step.execution
        return max(self.until_ns, 0 if call is None else call.ended_ns or call.steps[-1].at_ns)

    @property
    def is_long(self) -> bool:
        """Whether it may outlast a lease or a lock, so that it explains any exception of the calls that overlap it."""
        is_long_delay = self.kind == "delay" and self.until_ns - self.at_ns > SHORT_DELAY_MS * NANOSECONDS // 1000
        return self.kind in LONG_FAULTS or is_long_delay

    def covers(self, call: Execution) -> bool:
        """Whether it explains a call's failure, whatever the error is."""
        is_hit = call is self.step.execution
        return (is_hit and self.kind == "refuse") or (self.is_long and (is_hit or call.began_ns <= self.end_ns))


class Judge:
    """Records which fault has caused each exception in one run.

    Args:
        usual_ns: The duration of the longest function in a run without faults, if that is known.

    Attributes:
        faults: The faults so far, to which the injector adds.
        causes: The fault that explains each call's exception, if any does.
    """

    def __init__(self, timeline: Timeline, usual_ns: int = 0) -> None:
        self.faults: list[Fault] = []
        self.causes: dict[Execution, Fault] = {}
        self._timeline, self._usual_ns = timeline, usual_ns
        timeline.on_error = self._on_error

    def is_unexplained(self, call: Execution) -> bool:
        """Whether a call has raised an exception that no fault explains. A cancellation is not its own error."""
        return call.has_own_error and call not in self.causes

    def cause_of_failure(self, kind: str, calls: Sequence[Execution]) -> Fault | None:
        """Return the fault that explains why a message has just failed.

        Args:
            kind: The `kind` of its `HandlerFailed`.
            calls: The message's calls.
        """
        # Only the last try of a stage counts: a retry that fails in another way has a bug of its own.
        last_tries = {(call.function, call.payload): call for call in calls}.values()
        if raised := [call for call in last_tries if call.has_own_error]:
            return None if any(map(self.is_unexplained, raised)) else self.causes[raised[-1]]
        for fault in self._recent_faults():
            # No function has raised, so its `timeout` has expired, or its middleware has raised.
            is_held_up = fault.kind == "delay" or fault.is_long or any(map(fault.covers, calls))
            is_in_middleware = fault.kind != "kill" and fault.step.is_in_background and not fault.step.is_journal
            if is_held_up if kind == TimeoutError.__name__ else is_in_middleware and fault.step.has_message:
                return fault
        return None

    def cause_of_remote_error(self, error: errors.HandlerFailed, since_ns: int = 0) -> Fault | None:
        """Return the fault that explains the failure of a call which was made after `since_ns`."""
        calls = [call for call in self._timeline.executions if (call.ended_ns or since_ns) >= since_ns]
        if isinstance(error, errors.ApplicationError):
            alike = [call for call in calls if call.answer == label_of(error)]
        else:
            alike = [call for call in calls if call.error_types[:1] == (error.kind,) and call.has_own_error]
        if alike := [call for call in alike if call.sequence == error.sequence] or alike:
            return self.causes.get(alike[-1])
        return self.cause_of_failure(error.kind, [call for call in calls if not call.has_own_error])

    def _recent_faults(self) -> list[Fault]:
        """A delay comes last, because it excuses least."""
        now_ns = self._timeline.now()
        recent = (fault for fault in self.faults if now_ns <= fault.end_ns + RECOVERY_NS)
        return sorted(recent, key=lambda fault: fault.kind == "delay")

    def _on_error(self, call: Execution, error: BaseException) -> None:
        self.causes.pop(call, None)
        if self.faults and (fault := self._cause_of(call, causes(error))) is not None:
            self.causes[call] = fault

    def _cause_of(self, call: Execution, chain: list[BaseException]) -> Fault | None:
        if fault := next((fault for fault in self.faults if fault.covers(call)), None):
            return fault
        for fault in self._recent_faults():
            if any(isinstance(error, DOCUMENTED_ERRORS + TIMEOUT_ERRORS) for error in chain):
                return fault
            if fault.kind == "refuse" and _was_handed_refusal(call, chain, fault):
                return fault
            is_held_up = fault.kind == "delay" and not self._has_waited_in_vain(call, fault)
            if is_held_up and _has_given_up(call, chain, fault, self._timeline.now()):
                return fault
        remote = (error for error in chain if isinstance(error, errors.HandlerFailed))
        return next(filter(None, (self.cause_of_remote_error(error, call.began_ns) for error in remote)), None)

    def _has_waited_in_vain(self, call: Execution, delay: Fault) -> bool:
        """Whether the delayed call has timed out long after it should have ended, as after a missed notification."""
        # After its delay, the call may wait as long again behind the messages that have overtaken it.
        lost_ns = 2 * (delay.until_ns - delay.at_ns)
        return call is delay.step.execution and self._timeline.now() > delay.at_ns + lost_ns + self._usual_ns


def is_timeout(chain: Iterable[BaseException]) -> bool:
    """Whether an exception or one of its causes reports a timeout. Libraries wrap that of the socket or the loop."""
    return any(
        isinstance(error, TimeoutError)
        or getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
        or getattr(error, "sqlstate", getattr(error, "pgcode", None)) in _POSTGRES_TIMEOUTS
        for error in chain
    )


def _has_given_up(call: Execution, chain: list[BaseException], delay: Fault, now_ns: int) -> bool:
    """Whether a call has raised a timeout, or any exception after it has waited or polled without success."""
    process, step = current_process(), delay.step
    if is_timeout(chain) or (process and now_ns - process.state.wait_expired_ns <= _CLEANUP_NS):
        return True
    if call is step.execution and delay.at_ns < step.done_ns < delay.until_ns:
        return True  # it has abandoned the delayed operation
    # Two equal attempts may be a coincidence.
    attempts = [(effect.source, effect.description, effect.outcome) for effect in call.effects]
    return any(attempts.count(attempt) > 2 for attempt in attempts[-2:])


def _was_handed_refusal(call: Execution, chain: list[BaseException], refusal: Fault) -> bool:
    """Whether a call has raised the refusal of a shared request, such as a flush or the commit of `aenqueue`."""
    step = refusal.step
    if call.instance != step.instance or call.began_ns > refusal.at_ns:
        return False
    if step.is_journal:
        return any(isinstance(error, errors.JournalError) for error in chain)
    if step.source is None or any(own.source == step.source for own in call.steps):
        return False
    # An exception keeps its traceback when a future passes it on.
    frames = (frame for error in chain for frame in walk_tb(error.__traceback__))
    return any((frame.f_code.co_filename, line) == step.source[:2] for frame, line in frames)

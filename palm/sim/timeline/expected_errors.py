"""Decides whether an injected fault explains a function's exception, because even a correct server could raise it.

For example, if a service refuses a request, a correct server may fail the message that needed it. The caller is told,
and can retry. `@explore` and `palm simulate --explore` share these rules.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from palm import errors
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.model import Execution

RECOVERY_NS = 30 * NANOSECONDS
"""The time that the cluster is given to recover after the last injected fault. A timeout that occurs after this
recovery period counts as a bug.
"""

DOCUMENTED_ERRORS = (errors.FateUnknown, errors.DeadLettered, errors.ClientKilled)
"""The errors that PALM is documented to raise after a crash.

`FateUnknown` is raised for a job that must not retry its messages, `DeadLettered` for a message that was involved in
three crashes, and `ClientKilled` for the operations of a killed client.
"""
TIMEOUT_ERRORS = (
    errors.WaitTimeout,
    errors.DeadlineExpired,
    errors.NoSuchServer,
    errors.StoreUnavailable,
    errors.RegistryUnavailable,
)
_DATABASE_TIMEOUTS = ("is locked", "lock timeout", "statement timeout", "idle-in-transaction timeout")
_PALM_ERROR_NAMES = frozenset(kind.__name__ for kind in (*DOCUMENTED_ERRORS, *TIMEOUT_ERRORS))


class FaultSpan(NamedTuple):
    """An injected fault, and the time for which it lasted.

    Attributes:
        name: The kind of fault, such as `refuse` or `delay`.
        execution: The call of the user's function that the fault has hit, if any.
        is_long: Whether the fault lasts so long that it explains any exception of the calls that overlap it.
    """

    name: str
    at_ns: int
    until_ns: int
    execution: Execution | None
    is_long: bool = False

    @property
    def end_ns(self) -> int:
        """The end of the fault, or of the call that it has hit if that is later."""
        execution = self.execution
        return max(self.until_ns, 0 if execution is None else execution.ended_ns or execution.steps[-1].at_ns)


def may_raise(execution: Execution, fault: FaultSpan, now_ns: int = 0) -> bool:
    """Whether the fault explains the exception with which a call has ended."""
    # A web handler may still be running after its 5xx response.
    ended_ns = execution.ended_ns or now_ns
    if ended_ns < fault.at_ns:
        return False
    is_affected = execution is fault.execution
    if fault.name == "refuse" and is_affected:
        return True
    if fault.is_long and (is_affected or execution.began_ns <= fault.end_ns):
        return True  # the function was delayed by the fault, or overlapped with the one that was
    if ended_ns > fault.end_ns + RECOVERY_NS:
        return False
    if _PALM_ERROR_NAMES.intersection(execution.error_types):
        return True
    return fault.name == "delay" and is_timeout(execution.error_types, execution.result)


def is_timeout(error_types: Iterable[str], text: str) -> bool:
    """Whether an exception is a timeout, given the result of `error_types_of` and the exception's text."""
    return any("Timeout" in kind for kind in error_types) or any(phrase in text for phrase in _DATABASE_TIMEOUTS)


def has_own_error(execution: Execution) -> bool:
    """Whether a call has raised for another reason than its cancellation."""
    return execution.outcome == "raised" and "CancelledError" not in execution.error_types

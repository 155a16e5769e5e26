"""Decides whether the error that ended a test is acceptable. An error is acceptable if even a correct server could
produce it under the injected faults.

For example, if an external service refuses a connection, a correct server may fail the message that needed that
service. The caller then gets a `HandlerFailed` exception and can retry. A test run that ends with an acceptable error
never reaches its assertions, so it counts as neither a pass nor a bug. A failed assertion always counts as a bug.
"""

from __future__ import annotations

from palm import errors
from palm.core.application_errors import label_of
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.functions import causes
from palm.sim.timeline.model import Execution
from palm.testing.injection.injector import Hang, InjectedFault
from palm.testing.injection.plan import LONG_FAULTS, REROUTE
from palm.testing.simulate import Simulation
from palm.testing.web.errors import ExplainedByFault, has_escaped, reports_interruption

RECOVERY_NS = 30 * NANOSECONDS
"""The time that the cluster is given to recover after the last injected fault. A timeout that occurs after this
recovery period counts as a bug.
"""

_DOCUMENTED = (errors.FateUnknown, errors.DeadLettered, errors.ClientKilled)
"""The errors that PALM is documented to raise after a crash.

`FateUnknown` is raised for a job that must not retry its messages, `DeadLettered` for a message that was involved in
three crashes, and `ClientKilled` for the operations of a killed client.
"""
_TIMEOUTS = (
    errors.WaitTimeout,
    errors.DeadlineExpired,
    errors.NoSuchServer,
    errors.StoreUnavailable,
    errors.RegistryUnavailable,
)
_DATABASE_TIMEOUTS = ("is locked", "lock timeout", "statement timeout", "idle-in-transaction timeout")
_PALM_ERROR_NAMES = frozenset(kind.__name__ for kind in (*_DOCUMENTED, *_TIMEOUTS))


def is_expected_error(error: BaseException, sim: Simulation, faults: list[InjectedFault]) -> bool:
    """Return whether the exception that ended a test is an acceptable consequence of the injected faults.

    To decide whether a timeout is acceptable, this function may run the simulation further and see whether the servers
    recover.
    """
    faults = [fault for fault in faults if fault.point.fault != REROUTE]
    if not faults or not isinstance(error, Exception) or isinstance(error, AssertionError | Hang):
        return False
    for cause in causes(error):
        if has_escaped(cause):
            return False
        if isinstance(cause, ExplainedByFault):
            if isinstance(error, ExceptionGroup):  # one task's interrupted request does not excuse the other tasks
                return all(is_expected_error(member, sim, faults) for member in error.exceptions)
            if reports_interruption(error, sim.now):
                return True
            error.add_note("If this error only wraps the interrupted request's error, use `raise ... from`.")
            return False
        if isinstance(cause, _DOCUMENTED):
            return True
        if isinstance(cause, errors.JournalError):
            return cause.reason == "unavailable"
        if isinstance(cause, errors.HandlerFailed):
            return _is_expected_failure(cause, sim, faults)
        if isinstance(cause, (*_TIMEOUTS, TimeoutError)):
            return _recovers(sim, faults)
    return False


def excuses_request(sim: Simulation, faults: list[InjectedFault], request: Execution) -> bool:
    """Return whether the faults explain the exception or the 5xx status with which a request has ended.

    The rules are those for a function's exception, except that a delay or another process excuses nothing: both are
    ordinary.
    """
    candidates = [request]
    if errors.HandlerFailed.__name__ in request.error_types:
        candidates += [execution for execution in sim.timeline.executions if execution.outcome == "raised"]
    excuses = [fault for fault in faults if fault.point.fault not in ("delay", REROUTE)]
    now_ns = sim.cluster.world.kernel.now
    return any(_may_raise(execution, fault, now_ns) for execution in candidates for fault in excuses)


def _is_expected_failure(failure: errors.HandlerFailed, sim: Simulation, faults: list[InjectedFault]) -> bool:
    raised = [execution for execution in sim.timeline.executions if execution.outcome == "raised"]
    # If a function only propagated the failure of a function that it called, check the original exception too.
    kind_matters = failure.kind != errors.HandlerFailed.__name__
    candidates = [execution for execution in raised if failure.kind == execution.error_types[0] or not kind_matters]
    if isinstance(failure, errors.ApplicationError):
        candidates = [execution for execution in raised if execution.answer == label_of(failure)]
    candidates += (
        raised if any(errors.HandlerFailed.__name__ in execution.error_types for execution in candidates) else []
    )
    if not candidates:  # no function raised, so PALM itself failed the message when the function's `timeout` expired
        return "Timeout" in failure.kind and _recovers(sim, faults)
    return any(_may_raise(execution, fault) for execution in candidates for fault in faults)


def _may_raise(execution: Execution, fault: InjectedFault, now_ns: int = 0) -> bool:
    # A web handler may still be running after its 5xx response.
    ended_ns, name = execution.ended_ns or now_ns, fault.point.fault
    if ended_ns < fault.event.at_ns:
        return False
    is_affected = execution is fault.step.execution
    if name == "refuse" and is_affected:
        return True
    if name in LONG_FAULTS and (is_affected or execution.began_ns <= _fault_end_ns(fault)):
        return True  # the function was delayed by the fault, or overlapped with the one that was
    if ended_ns > _fault_end_ns(fault) + RECOVERY_NS:
        return False
    is_timeout = any("Timeout" in kind for kind in execution.error_types) or any(
        text in execution.result for text in _DATABASE_TIMEOUTS
    )
    return bool(_PALM_ERROR_NAMES.intersection(execution.error_types)) or (name == "delay" and is_timeout)


def _fault_end_ns(fault: InjectedFault) -> int:
    execution = fault.step.execution
    return max(fault.until_ns, 0 if execution is None else execution.ended_ns or execution.steps[-1].at_ns)


def _recovers(sim: Simulation, faults: list[InjectedFault]) -> bool:
    """Return whether a timeout is explained by the injected faults. The answer depends on the server functions that
    were still running at the timeout. Each of those functions must later return normally, or raise an error that the
    faults explain.
    """
    kernel, running = sim.cluster.world.kernel, list(sim.timeline.running)
    is_still_affected = any(fault.point.fault in LONG_FAULTS and fault.step.execution in running for fault in faults)
    if not is_still_affected and kernel.now > max(map(_fault_end_ns, faults)) + RECOVERY_NS:
        return False
    try:
        kernel.run_until(lambda: all(execution.outcome for execution in running) and sim.is_settled())
    except Hang:
        return False
    failed = [
        execution
        for execution in running
        if execution.outcome == "raised" and "CancelledError" not in execution.error_types
    ]
    return all(any(_may_raise(execution, fault) for fault in faults) for execution in failed)

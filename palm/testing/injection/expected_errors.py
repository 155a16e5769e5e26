"""Decides whether the error that ended a test is acceptable. An error is acceptable if even a correct server could
produce it under the injected faults.

`palm.sim.timeline.expected_errors` has the rules for a function's exception. A test run that ends with an acceptable
error never reaches its assertions, so it counts as neither a pass nor a bug. A failed assertion always counts as a bug.
"""

from __future__ import annotations

from palm import errors
from palm.core.application_errors import label_of
from palm.sim.timeline.expected_errors import (
    DOCUMENTED_ERRORS,
    RECOVERY_NS,
    TIMEOUT_ERRORS,
    FaultSpan,
    has_own_error,
    may_raise,
)
from palm.sim.timeline.functions import causes
from palm.sim.timeline.model import Execution
from palm.testing.injection.injector import Hang, InjectedFault
from palm.testing.injection.plan import LONG_FAULTS, REROUTE
from palm.testing.simulate import Simulation
from palm.testing.web.errors import ExplainedByFault, has_escaped, reports_interruption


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
        if isinstance(cause, DOCUMENTED_ERRORS):
            return True
        if isinstance(cause, errors.JournalError):
            return cause.reason == "unavailable"
        if isinstance(cause, errors.HandlerFailed):
            return _is_expected_failure(cause, sim, faults)
        if isinstance(cause, (*TIMEOUT_ERRORS, TimeoutError)):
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
    return any(may_raise(execution, _span_of(fault), now_ns) for execution in candidates for fault in excuses)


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
    return any(may_raise(execution, _span_of(fault)) for execution in candidates for fault in faults)


def _span_of(fault: InjectedFault) -> FaultSpan:
    name = fault.point.fault
    return FaultSpan(name, fault.event.at_ns, fault.until_ns, fault.step.execution, is_long=name in LONG_FAULTS)


def _recovers(sim: Simulation, faults: list[InjectedFault]) -> bool:
    """Return whether a timeout is explained by the injected faults. The answer depends on the server functions that
    were still running at the timeout. Each of those functions must later return normally, or raise an error that the
    faults explain.
    """
    kernel, running = sim.cluster.world.kernel, list(sim.timeline.running)
    is_still_affected = any(fault.point.fault in LONG_FAULTS and fault.step.execution in running for fault in faults)
    if not is_still_affected and kernel.now > max(_span_of(fault).end_ns for fault in faults) + RECOVERY_NS:
        return False
    try:
        kernel.run_until(lambda: all(execution.outcome for execution in running) and sim.is_settled())
    except Hang:
        return False
    failed = filter(has_own_error, running)
    return all(any(may_raise(execution, _span_of(fault)) for fault in faults) for execution in failed)

"""Applies `palm.search.judge` to the error that has ended a test, and to a web request that has failed.

A test run that ends with an error which its faults explain never reaches its assertions, so it counts as neither a pass
nor a bug. A failed assertion always counts as a bug.
"""

from __future__ import annotations

from palm import errors
from palm.search.judge import DOCUMENTED_ERRORS, RECOVERY_NS, TIMEOUT_ERRORS, Judge
from palm.sim.timeline.functions import causes
from palm.sim.timeline.model import Execution
from palm.testing.injection.injector import Hang
from palm.testing.simulate import Simulation
from palm.testing.web.errors import ExplainedByFault, has_escaped, reports_interruption


def is_expected_error(error: BaseException, sim: Simulation, judge: Judge) -> bool:
    """Return whether the exception that ended a test is an acceptable consequence of the injected faults.

    To decide whether a timeout is acceptable, this function may run the simulation further and see whether the servers
    recover.
    """
    if not judge.faults or not isinstance(error, Exception) or isinstance(error, AssertionError | Hang):
        return False
    for cause in causes(error):
        if has_escaped(cause):
            return False
        if isinstance(cause, ExplainedByFault):
            if isinstance(error, ExceptionGroup):  # one task's interrupted request does not excuse the other tasks
                return all(is_expected_error(member, sim, judge) for member in error.exceptions)
            if reports_interruption(error, sim.now):
                return True
            error.add_note("If this error only wraps the interrupted request's error, use `raise ... from`.")
            return False
        if isinstance(cause, DOCUMENTED_ERRORS):
            return True
        if isinstance(cause, errors.JournalError):
            return cause.reason == "unavailable"
        if isinstance(cause, errors.HandlerFailed):
            if cause.kind == TimeoutError.__name__ and not any(call.has_own_error for call in sim.timeline.executions):
                return _recovers(sim, judge)  # the function's `timeout` has expired
            return judge.cause_of_remote_error(cause) is not None
        if isinstance(cause, (*TIMEOUT_ERRORS, TimeoutError)):
            return _recovers(sim, judge)
    return False


def excuses_request(judge: Judge, request: Execution) -> bool:
    """Return whether the faults explain the exception or the 5xx status with which a request has ended.

    The rules are those for a function's exception, except that a delay excuses nothing.
    """
    since = (fault for fault in judge.faults if fault.at_ns <= (request.ended_ns or fault.at_ns))
    faults = (fault for fault in since if fault.covers(request) or fault is judge.causes.get(request))
    return any(fault.kind != "delay" for fault in faults)


def _recovers(sim: Simulation, judge: Judge) -> bool:
    """Return whether a timeout is explained by the injected faults. The answer depends on the server functions that
    were still running at the timeout. Each of those functions must later return normally, or raise an error that the
    faults explain.
    """
    kernel, running = sim.cluster.world.kernel, list(sim.timeline.running)
    is_still_affected = any(fault.is_long and fault.step.execution in running for fault in judge.faults)
    if not is_still_affected and kernel.now > max(fault.end_ns for fault in judge.faults) + RECOVERY_NS:
        return False
    try:
        kernel.run_until(lambda: all(execution.outcome for execution in running) and sim.is_settled())
    except Hang:
        return False
    return not any(map(judge.is_unexplained, running))

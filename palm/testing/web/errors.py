"""Tells `explore` which errors of a request a fault explains, without importing httpx."""

from __future__ import annotations

from palm.sim.timeline.functions import causes

_ESCAPED = "_palm_escaped"


class ExplainedByFault(Exception):
    """The base of the httpx errors that even a correct application causes when a fault is injected."""

    raised_at: float | None = None
    """The simulated time at which the test got this error."""


def reports_interruption(error: BaseException, now: float) -> bool:
    """Whether an error is an `ExplainedByFault`, or only passes one on, as a client library's own error does.

    Every error in an `except` block has the caught one as its context, even that of a broken retry or of a check of the
    database. Such work takes simulated time, so without `raise ... from`, the clock must not have moved.
    """
    if isinstance(error, AssertionError) or not isinstance(error, Exception):  # the latter is from `pytest.fail`
        return False
    is_deliberate = True
    for cause in causes(error):
        if has_escaped(cause):
            return False
        if isinstance(cause, ExplainedByFault):
            return is_deliberate or cause.raised_at == now
        if not cause.__suppress_context__:  # `raise ... from` sets this
            is_deliberate = False
    return False


def mark_escaped(error: BaseException) -> BaseException:
    """Record that an exception has escaped from an application, and that no fault explains it."""
    vars(error)[_ESCAPED] = True
    return error


def has_escaped(error: BaseException) -> bool:
    return _ESCAPED in vars(error)

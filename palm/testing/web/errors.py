"""Tells `explore` which errors of a request a fault explains, without importing httpx."""

from __future__ import annotations

_ESCAPED = "_palm_escaped"


class ExplainedByFault(Exception):
    """The base of the httpx errors that even a correct application causes when a fault is injected."""

    is_handled = False
    """Whether the test has sent another request in its `except` or `finally` block for this error."""


def mark_escaped(error: BaseException) -> BaseException:
    """Record that an exception has escaped from an application, and that no fault explains it."""
    vars(error)[_ESCAPED] = True
    return error


def has_escaped(error: BaseException) -> bool:
    return _ESCAPED in vars(error)

"""Intercepts `run_server` while a user's script is loaded, to capture its arguments instead of serving."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

Interceptor = Callable[[Any, Any, Any], None]
"""A callback that receives the unvalidated arguments of `run_server`."""

_interceptor: Interceptor | None = None


def current_interceptor() -> Interceptor | None:
    """Return the callback that `run_server` should call instead of starting the server, or None."""
    return _interceptor


@contextmanager
def intercept_run_server(interceptor: Interceptor) -> Iterator[None]:
    """Make `run_server` pass its arguments to the `interceptor` callback, instead of starting a server, for the
    duration of the `with` block.
    """
    global _interceptor
    previous, _interceptor = _interceptor, interceptor
    try:
        yield
    finally:
        _interceptor = previous

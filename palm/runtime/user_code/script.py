"""Intercepts `run_server` while a user's script is loaded, to capture its arguments instead of serving."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

Take = Callable[[Any, Any, Any], None]
"""A callback that receives the unvalidated arguments of `run_server`."""

_take: Take | None = None


def taker() -> Take | None:
    """Return the callback that `run_server` should call instead of starting the server, or None."""
    return _take


@contextmanager
def taken_by(take: Take) -> Iterator[None]:
    """Make `run_server` pass its arguments to the `take` callback, instead of starting a server, for the duration of
    the `with` block.
    """
    global _take
    before, _take = _take, take
    try:
        yield
    finally:
        _take = before

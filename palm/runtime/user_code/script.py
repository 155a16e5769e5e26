"""Intercepts `run_server` while a user's script is loaded, to capture its arguments instead of serving."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

Take = Callable[[Any, Any, Any], None]
"""Called with the arguments of `run_server`, which are not checked yet."""

_take: Take | None = None


def taker() -> Take | None:
    """Return the callback that `run_server` should call instead of starting the server, or None."""
    return _take


@contextmanager
def taken_by(take: Take) -> Iterator[None]:
    """Within the block, `run_server` calls `take` and returns."""
    global _take
    before, _take = _take, take
    try:
        yield
    finally:
        _take = before

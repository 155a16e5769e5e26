"""Raises the limit for open descriptors: each link of ZeroMQ takes four, and many systems begin with 1,024."""

from __future__ import annotations

import logging
from typing import Final

try:
    import resource
except ImportError:  # Windows knows no such limit
    resource = None  # type: ignore[assignment]  # elsewhere it is a module

ENOUGH: Final = 65_536
"""The limit is not raised above this, as some programs close every descriptor that they might have."""


def raise_limit() -> int:
    """Raise the limit of this process as far as the system allows, up to ENOUGH. Returns the limit."""
    if resource is None:
        return ENOUGH
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = ENOUGH if hard == resource.RLIM_INFINITY else min(hard, ENOUGH)
    if soft == resource.RLIM_INFINITY or soft >= allowed:
        return ENOUGH if soft == resource.RLIM_INFINITY else soft
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    except (OSError, ValueError):  # macOS has a lower limit of its own
        return soft
    return allowed


class Watcher:
    """Warns once when descriptors run out. The system always gives the lowest free number, so a new descriptor shows
    how many there are."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._has_said = False

    def record(self, descriptor: int) -> bool:
        """False if the descriptor is one of the last tenth, which is kept for files, links and child processes."""
        if descriptor > self._limit * 4 // 5 and not self._has_said:
            self._has_said = True
            logging.getLogger("palm").warning(
                "%d of %d descriptors are in use: soon no peer can be reached any more (raise `ulimit -n`)",
                descriptor,
                self._limit,
            )
        return descriptor < self._limit * 9 // 10

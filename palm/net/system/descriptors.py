"""Raises and monitors the limit on open file descriptors. Each outgoing ZeroMQ connection uses four descriptors, and
the default limit is often only 1,024.
"""

from __future__ import annotations

import logging
from typing import Final

try:
    import resource
except ImportError:  # Windows has no such limit
    resource = None  # type: ignore[assignment]  # a module on other systems

MAX_LIMIT: Final = 65_536
"""The highest file descriptor limit that PALM sets, because some programs loop over every possible descriptor to close
it.
"""


def raise_limit() -> int:
    """Raise this process's limit on open file descriptors as far as the system allows, up to `MAX_LIMIT`, and return
    the new limit.
    """
    if resource is None:
        return MAX_LIMIT
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = MAX_LIMIT if hard == resource.RLIM_INFINITY else min(hard, MAX_LIMIT)
    if soft == resource.RLIM_INFINITY or soft >= allowed:
        return MAX_LIMIT if soft == resource.RLIM_INFINITY else soft
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    except (OSError, ValueError):  # macOS has a lower internal limit
        return soft
    return allowed


class DescriptorMonitor:
    """Warns once when file descriptors run low.

    The system always assigns the lowest free number, so a new descriptor's number shows how many are in use.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._has_warned = False

    def record(self, descriptor: int) -> bool:
        """Check a newly opened file descriptor against the limit, and warn if few are left. Returns False if the
        descriptor's number is in the top tenth of the limit, which is reserved for files, outgoing connections and
        child processes.
        """
        if descriptor > self._limit * 4 // 5 and not self._has_warned:
            self._has_warned = True
            logging.getLogger("palm").warning(
                "%d of %d file descriptors are in use: new connections will soon fail (raise `ulimit -n`)",
                descriptor,
                self._limit,
            )
        return descriptor < self._limit * 9 // 10

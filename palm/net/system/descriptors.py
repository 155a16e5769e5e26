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
"""The highest file descriptor limit that PALM sets. Some programs loop over every possible descriptor number to close
them all, and a higher limit would make that loop slow.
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

    The operating system always assigns the lowest free descriptor number. The number of a newly opened descriptor
    therefore indicates how many descriptors are in use.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._has_warned = False

    def record(self, descriptor: int) -> bool:
        """Check a newly opened file descriptor against the limit, and warn if few are left. Returns False if the
        descriptor's number is at least 90% of the limit. The last 10% of the descriptors are reserved for files,
        outgoing connections and child processes.
        """
        if descriptor > self._limit * 4 // 5 and not self._has_warned:
            self._has_warned = True
            logging.getLogger("palm").warning(
                "%d of %d file descriptors are in use: new connections will soon fail (raise `ulimit -n`)",
                descriptor,
                self._limit,
            )
        return descriptor < self._limit * 9 // 10

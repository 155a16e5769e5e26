"""Collects the reasons why an instance cannot do its work, for its state machine, its registry record and its liveness
and readiness probes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from palm.core.event import Unable
from palm.core.text.printable import one_line

MAX_REASON_LENGTH = 300

CHILDREN = "children"
"""The name under which child processes that fail to start are reported as a health problem."""


class InstanceHealth:
    """The health of one instance.

    Each cause, such as a health check or a function that has timed out, makes some functions unavailable. The instance
    takes no messages for those, and is not ready. Changes are sent to the instance's state machine through `post`.
    """

    def __init__(self, post: Callable[[Unable], None]) -> None:
        self.listeners: list[Callable[[], None]] = []
        """Called after each change of `reason` or `hang`."""
        self._post = post
        self._causes: dict[str, Unable] = {}
        self._hangs: dict[str, str] = {}

    @property
    def hang(self) -> str:
        """Describes functions that have not returned within their grace period. If set, the liveness probe fails."""
        return _join(self._hangs.values())

    @property
    def reason(self) -> str:
        """Why the instance is not ready, or "" if it is."""
        return _join(one.why for one in self._causes.values())

    @property
    def unhealthy(self) -> str:
        """Like `reason`, but ignores child processes that are still starting, which `palm ps` shows as "busy"."""
        return _join([*(one.why for cause, one in self._causes.items() if cause != CHILDREN), *self._hangs.values()])

    def report(self, cause: str, functions: Iterable[str], reason: str) -> None:
        """Record that `functions` are unavailable because of `cause`, such as a failing health check. An empty `reason`
        makes them available again.
        """
        before = self._causes.get(cause)
        if reason:
            self._causes[cause] = Unable(frozenset(functions), reason)
        else:
            self._causes.pop(cause, None)
        if self._causes.get(cause) != before:
            self._post(Unable(frozenset().union(*(one.functions for one in self._causes.values())), self.reason))
            self._notify()

    def report_hang(self, cause: str, description: str) -> None:
        """Record that a function is hung, or clear that state if `description` is empty."""
        if description != self._hangs.get(cause, ""):
            self._hangs[cause] = description
            self._notify()

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()


def _join(reasons: Iterable[str]) -> str:
    return one_line("; ".join(dict.fromkeys(filter(None, reasons))))[:MAX_REASON_LENGTH]

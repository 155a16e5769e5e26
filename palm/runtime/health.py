"""Collects the reasons why a server instance cannot do its work.

The reasons are passed to the instance's state machine, published in its registry record, and used to answer liveness
and readiness probes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from palm.core.event import FunctionsUnavailable
from palm.core.text.printable import one_line

MAX_REASON_LENGTH = 300

CHILD_START_CAUSE = "children"
"""The name of the health problem that is reported when child processes fail to start."""


class InstanceHealth:
    """Tracks the health problems of one server instance.

    Each problem, such as a failing health check or a call that has timed out, makes some functions unavailable. While
    it has a problem, the instance accepts no messages for the affected functions and fails its readiness probe. Every
    change is sent to the instance's state machine through the `post` callback.
    """

    def __init__(self, post: Callable[[FunctionsUnavailable], None]) -> None:
        self.listeners: list[Callable[[], None]] = []
        """Callbacks to run whenever the `reason` or `hang` property changes."""
        self.task_problem = ""
        """The reason why the instance cannot claim background tasks, or "". It does not affect calls."""
        self.is_replaced_if_hung = False
        """Whether a supervisor replaces the instance's process when a function hangs."""
        self._post = post
        self._problems: dict[str, FunctionsUnavailable] = {}
        self._hangs: dict[str, str] = {}

    @property
    def hang(self) -> str:
        """A description of the calls that are still running after their timeout and grace period, or "" if there are
        none. The liveness probe fails while any call is hung in this way.
        """
        return _join(self._hangs.values())

    @property
    def reason(self) -> str:
        """The reason why the instance is not ready to take messages, or "" if it is ready."""
        return _join(problem.reason for problem in self._problems.values())

    @property
    def unhealthy(self) -> str:
        """A description of the instance's health problems, or "" if it has none. Child processes that are still
        starting do not count as a problem here, because `palm ps` shows that state as "busy".
        """
        return _join(
            [
                *(problem.reason for cause, problem in self._problems.items() if cause != CHILD_START_CAUSE),
                *self._hangs.values(),
            ]
        )

    @property
    def unavailable(self) -> frozenset[str]:
        """The functions for which the instance takes no messages."""
        return frozenset().union(*(problem.functions for problem in self._problems.values()))

    def report(self, cause: str, functions: Iterable[str], reason: str) -> None:
        """Record that `functions` are unavailable because of `cause`, such as a failing health check. An empty `reason`
        marks the functions as available again.
        """
        previous = self._problems.get(cause)
        if reason:
            self._problems[cause] = FunctionsUnavailable(frozenset(functions), reason)
        else:
            self._problems.pop(cause, None)
        if self._problems.get(cause) != previous:
            self._post(FunctionsUnavailable(self.unavailable, self.reason))
            self._notify()

    def is_available(self, function: str) -> bool:
        return not any(function in problem.functions for problem in self._problems.values())

    def report_task_problem(self, cause: str) -> None:
        # A database names the cause last, after the addresses and roles.
        self.task_problem = cause and one_line(f"cannot claim tasks: {cause}")[: 3 * MAX_REASON_LENGTH]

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

"""Remembers which functions call which, to tell whether a request may have run an `at_most_once` function."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from palm.core.route import Stage
from palm.wire.client_record import ClientRecord


class CallGraph:
    """The nested calls that servers have reported since the gateway started."""

    def __init__(self) -> None:
        self._callees: dict[Stage, set[Stage]] = {}

    def add(self, records: Iterable[ClientRecord]) -> None:
        for record in records:
            for caller, callee in record.calls:
                server, _, function = callee.partition(".")
                self._callees.setdefault(Stage(record.server, caller), set()).add(Stage(server, function))

    def may_have_run(self, route: Sequence[Stage], reporter: Stage | None) -> set[Stage]:
        """Return the functions of a route, and those that they call at any depth.

        The failure of the stage `reporter` says exactly whether its own calls ran an `at_most_once` function, so the
        functions that only it calls are left out.
        """
        callers = list(route)
        if reporter in callers:
            callers.remove(reporter)
            callers += self._callees.get(reporter, ())
        reached: set[Stage] = set()
        while callers:
            callees = self._callees.get(callers.pop(), set()) - reached
            reached |= callees
            callers += callees
        return reached | set(route)

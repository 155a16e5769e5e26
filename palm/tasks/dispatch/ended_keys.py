"""`EndedKeys`, which lets tasks with keys that end at about the same time share one transaction.

A transaction that passes on keys costs far more than one task's rows do. A worker with many long tasks sees them end
one by one, so it would pay that for each. Their outcomes therefore wait for a small part of the time that they took.
"""

from __future__ import annotations

from functools import partial
from math import inf
from typing import Callable, Sequence

from palm.ports.host import Host
from palm.tasks.dispatch.outcomes import Outcome

WAIT_FRACTION = 0.1
MAX_WAIT_NS = 50_000_000

MIN_RUNNING_TASKS = 20
"""With fewer, it is unlikely that several of them end during the wait."""


class EndedKeys:
    """Collects outcomes on the instance's event loop, and passes them to `on_due` in batches."""

    def __init__(self, host: Host, on_due: Callable[[Sequence[Outcome]], None]) -> None:
        self._host = host
        self._on_due = on_due
        self._outcomes: list[Outcome] = []
        self._due_at = inf

    def add(self, outcomes: Sequence[Outcome], *, may_wait: bool) -> None:
        self._outcomes += outcomes
        ran_ns = self._host.wall() - int(outcomes[-1].claim.claimed_at * 1e9)
        due_at = self._host.now() + min(int(ran_ns * WAIT_FRACTION), MAX_WAIT_NS)
        if not may_wait:
            self.flush()
        elif due_at < self._due_at:
            self._due_at = due_at
            self._host.call_at(due_at, partial(self._on_timer, due_at))

    def flush(self) -> None:
        outcomes, self._outcomes, self._due_at = self._outcomes, [], inf
        if outcomes:
            self._on_due(outcomes)

    def _on_timer(self, due_at: int) -> None:
        if due_at == self._due_at:
            self.flush()

"""Records which task has enqueued which, so that a run can tell an endless chain of tasks from a finite one.

The journal does not store that, so the run observes the insertions of its own processes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from palm.ports.journal import Dialect
from palm.sim.user_code.patching.patches import patched
from palm.tasks.enqueuers import current_enqueuers
from palm.tasks.names import task_name
from palm.tasks.requests import EnqueueOptions, NewTask


class Enqueued(NamedTuple):
    """A new task's id and route (or dotted name), and the ids of the tasks whose function has enqueued it."""

    id: str
    function: str
    enqueuers: tuple[str, ...]


class _Chain(NamedTuple):
    """A task and its ancestors. `root` is the id of the oldest one."""

    root: str
    functions: frozenset[str] = frozenset()
    has_cycle: bool = False


class Lineage:
    """The ancestors of one run's tasks. A task has none if it was enqueued by a nested call or in another language."""

    def __init__(self) -> None:
        self._chains: dict[str, _Chain] = {}

    def add(self, task: Enqueued) -> None:
        parents = [self._chain_of(id) for id in task.enqueuers] or [_Chain(task.id)]
        chains = (
            _Chain(root, functions | {task.function}, has_cycle or task.function in functions)
            for root, functions, has_cycle in parents
        )
        self._chains[task.id] = min(chains, key=lambda chain: chain.has_cycle)

    def is_recurring(self, id: str, schedules: Collection[str]) -> bool:
        """Whether a task, or an ancestor of it, comes from a schedule or from a task of the same function."""
        chain = self._chain_of(id)
        return chain.has_cycle or chain.root.rpartition("@")[0] in schedules

    def _chain_of(self, id: str) -> _Chain:
        return self._chains.get(id) or _Chain(id)


def observing_enqueues(on_enqueued: Callable[[Enqueued], object]) -> AbstractContextManager[None]:
    """Report each task that this OS process is about to insert. The callback may be called on any thread."""
    original = EnqueueOptions.statements

    def statements(
        request: EnqueueOptions, dialect: Dialect, namespace: str, tasks: Sequence[NewTask], now: float | None = None
    ) -> tuple[list[str], list[Any]]:
        ids, inserts = original(request, dialect, namespace, tasks, now)
        route, enqueuers = request.queue.text, (request.enqueuers or current_enqueuers()).ids
        for id, task in zip(ids, tasks, strict=True):
            on_enqueued(Enqueued(id, task_name(route, task.payload) or route, enqueuers))
        return ids, inserts

    return patched(EnqueueOptions, "statements", statements)

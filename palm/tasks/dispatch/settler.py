"""`Settler`, which expires, unblocks and deletes tasks for a dispatcher.

It works in batches, one of each kind in an iteration of the dispatcher, so that tasks can start between them.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Callable, Collection, Sequence

from palm.tasks import blocking, conditions
from palm.tasks.dispatch.expiry import Expiry
from palm.tasks.dispatch.outcomes import Failed, Outcome
from palm.tasks.queries import Queries, together
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction


class Settler:
    """Remembers what is left to do. `transaction` opens one of the dispatcher's transactions."""

    def __init__(self, server: str, transaction: Callable[[], AbstractContextManager[TaskTransaction]]) -> None:
        self._server = server
        self._transaction = transaction
        self._has_snoozed: dict[int, bool] = {}
        """The tasks with a key whose outcomes were stored since the last `work`, and whether each has snoozed."""
        self._check_from: int | None = None
        """The row number from which there may be tasks to settle, or None if there are none."""
        self._undecided_from = 0
        """The row number from which the next search looks at the tasks with `when`."""
        self._late_servers: list[str] = []
        """The servers that may have waiting tasks whose time to start has passed. They include other servers, which
        may be down while this one has the tasks that run after a failure.
        """
        self._expiry = Expiry(server)
        self._must_delete = False
        """Whether there may be finished tasks whose retention period has passed."""

    @property
    def has_work(self) -> bool:
        return self._must_delete or self._has_tasks_to_find

    @property
    def _has_tasks_to_find(self) -> bool:
        return bool(self._late_servers) or self._check_from is not None

    def on_unchecked(self, first: int) -> None:
        """Take note of tasks to settle, from this row number on."""
        if self._check_from is None or first < self._check_from:
            self._check_from = first

    def on_stored(self, outcomes: Sequence[Outcome]) -> None:
        for outcome in outcomes:
            if outcome.claim.key is not None:
                self._has_snoozed[outcome.claim.number] = isinstance(outcome, Failed) and outcome.is_snooze

    def search(self, tx: TaskTransaction) -> Queries[None]:
        """Find the work that no notice has announced."""
        (decided, self._undecided_from), unchecked, self._late_servers, self._must_delete = yield from together(
            conditions.decide_some(tx, self._undecided_from),
            blocking.unchecked(tx, 0),
            blocking.servers_past_deadline(tx),
            self._expiry.search(tx),
        )
        self._check_from = min([*decided, *unchecked], default=None)

    def work(self, numbers: Collection[int]) -> None:
        """Settle these tasks, whose outcomes were just stored, and do a batch of each kind of other work."""
        has_snoozed, self._has_snoozed = self._has_snoozed, {}
        if parked := [number for number in numbers if has_snoozed.get(number)]:
            with self._transaction() as tx:
                blocking.yield_turns(tx, parked[: blocking.MAX_PASSED_KEYS])
        if numbers or self._has_tasks_to_find:
            self._settle({number: number in has_snoozed for number in numbers})
        if self._must_delete:
            with self._transaction() as tx:
                self._must_delete = self._expiry.delete(tx)

    def _settle(self, has_key: dict[int, bool]) -> None:
        """Act on the state of these tasks, and on one batch each of the unchecked and the late tasks."""
        unchecked: dict[int, bool] = {}
        late: list[int] = []
        if self._has_tasks_to_find:
            with self._transaction() as tx:
                find_late = blocking.past_deadline(tx, self._late_servers[-1] if self._late_servers else self._server)
                if self._check_from is None:
                    late = tx.run(find_late)
                else:
                    unchecked, late = tx.run(together(blocking.unchecked(tx, self._check_from), find_late))
                has_key = dict.fromkeys(blocking.expire(tx, late), False) | has_key | unchecked
                if len(unchecked) == MAX_SWEEP_TASKS:  # a new task must not wait until a whole backlog has been checked
                    has_key |= tx.run(blocking.unchecked(tx, max(unchecked), newest=True))
        blocking.settle(self._transaction, has_key, [number for number in has_key if has_key[number]])
        # After a full batch there may be more, which waits for the next iteration so that tasks can start meanwhile.
        self._check_from = max(unchecked) + 1 if len(unchecked) == MAX_SWEEP_TASKS else None
        if len(late) == MAX_SWEEP_TASKS:
            self._late_servers = self._late_servers or [self._server]
        elif self._late_servers:
            self._late_servers.pop()

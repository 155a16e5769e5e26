"""The SQL for the things that happen to a server's tasks at a certain time.

The column `due_at` is the time at which a delayed task becomes ready, or at which a finished task expires. See
`palm.tasks.dispatch.expiry` for the latter.
"""

from __future__ import annotations

from math import inf, nextafter

from palm.ports.journal import Row
from palm.tasks import blocking
from palm.tasks.dispatch.ready_lanes import ReadyLanes
from palm.tasks.dispatch.snoozes import Snoozes
from palm.tasks.queries import Queries, query, together
from palm.tasks.schedules import enqueue_due_schedules, next_schedule_at
from palm.tasks.states import IS_SNOOZED
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction

SNOOZED_POLL_S = 0.5
"""How often to look whether the tasks ahead of a snoozed one are gone. No notice says that another has claimed them."""

_OF_SERVER = "FROM palm_tasks WHERE namespace = ? AND server = ?"


class DueTimer:
    """A dispatcher's knowledge of when its server's next delayed task or schedule is due."""

    def __init__(self, server: str, lanes: ReadyLanes) -> None:
        self.due_at = inf
        self.declared = ""
        """The schedules that this Django worker declares, and so may fire. See `Declarations.text`."""
        self._server = server
        self._since = 0.0
        """The time before which all delayed tasks have been made ready, or are known to `_snoozes`."""
        self._snoozes = Snoozes(server, lanes)

    @property
    def has_snoozed_tasks(self) -> bool:
        """Whether `queue_snoozed` has anything to look at."""
        return self._snoozes.are_waiting

    def on_delayed(self, due_at: float) -> None:
        self.due_at = min(self.due_at, due_at)
        self._since = min(self._since, due_at)

    def on_scanned(self, due_at: float) -> None:
        """Take the result of `next_due` for the whole table."""
        self.due_at, self._since = due_at, 0.0

    def fire(self, tx: TaskTransaction) -> None:
        """Start what is due, if anything is."""
        if self.due_at > tx.now:
            return
        enqueue_due_schedules(tx, self._server, self.declared)
        last_snoozed_at, due = tx.run(
            together(self._snoozes.find_due(tx, self._since), _lock_due(tx, self._server, self._since))
        )
        if due:
            *_, self._since = due[-1]
        if len(due) < MAX_SWEEP_TASKS:
            # Snoozed tasks stay in the index, so move past them. Otherwise the timer would fire again at once.
            self._since = max(self._since, nextafter(last_snoozed_at, inf))
        tx.run(together(blocking.wake(tx, self._server, due), self.poll(tx)))

    def queue_snoozed(self, tx: TaskTransaction) -> None:
        """Make the snoozed tasks ready whose turn has come. Call this after the transaction's claims."""
        self._snoozes.queue_in_turn(tx)
        if self._snoozes.are_waiting:
            self.due_at = min(self.due_at, tx.now + SNOOZED_POLL_S)

    def poll(self, tx: TaskTransaction) -> Queries[None]:
        """Find the next due time, from the remembered position on."""
        self.due_at = yield from next_due(tx, self._server, self._since, self.declared)
        if self._snoozes.are_waiting:
            self.due_at = min(self.due_at, tx.now + SNOOZED_POLL_S)

    def scan(self, tx: TaskTransaction) -> Queries[None]:
        """Find the next due time without relying on notices."""
        self._since = 0.0
        yield from self.poll(tx)


def next_due(tx: TaskTransaction, server: str, since: float, declared: str) -> Queries[float]:
    """Return the first time from `since` on at which a delayed task is due, or the next firing of a schedule if that is
    earlier. Returns infinity if there is neither. `declared` is the text of the dispatcher's `Declarations`.
    """
    next_task = query(
        f"SELECT due_at {_OF_SERVER} AND state = 'scheduled' AND due_at >= ? ORDER BY due_at LIMIT 1",
        [tx.namespace, server, since],
    )
    rows, firing_at = yield from together(next_task, next_schedule_at(tx, server, declared))
    return float(min([firing_at, *(due_at for (due_at,) in rows)]))


def _lock_due(tx: TaskTransaction, server: str, since: float) -> Queries[list[Row]]:
    """Lock a batch of the delayed tasks that are due and have not snoozed. Returns their rows and times, in order."""
    return query(
        f"SELECT number, is_blocked, due_at {_OF_SERVER} AND state = 'scheduled' AND due_at >= ? AND due_at <= ? "
        f"AND NOT {IS_SNOOZED} ORDER BY due_at LIMIT {MAX_SWEEP_TASKS} {tx.skip_changing}",
        [tx.namespace, server, since, tx.now],
    )

"""The SQL with which a dispatcher claims tasks, records their outcomes, and takes over those of a dead dispatcher.

Claiming a task increments its `attempts` column, and an outcome is recorded only if that number is still the same. A
dispatcher that was wrongly presumed dead therefore cannot overwrite the outcome of a later attempt. The column `due_at`
is the time at which a delayed task becomes ready, or at which a finished task is deleted.
"""

from __future__ import annotations

from typing import Collection, NamedTuple, Sequence

from palm.client.tasks.records import FINISHED_CHANNEL, encode_error, work_channel
from palm.client.tasks.schedules import correct_schedules, enqueue_due_schedules
from palm.client.tasks.states import FINAL_STATES
from palm.errors import DeadLettered
from palm.ports.journal import Dialect, Row, Transaction

SUSPECT_CRASHES = 2
"""A task becomes a *suspect* after this many dispatchers have died while running it. Suspects run one at a time.
Otherwise a task that crashes its process would also interrupt the other tasks in that process, and use up their limited
attempts. The same threshold is hard-coded in the SQL definition of the index `palm_tasks_suspects`.
"""

MAX_CRASHES = 5

MAX_SWEEP_TASKS = 5_000
"""The maximum number of delayed tasks that one transaction marks as ready, and of expired tasks that one transaction
deletes.
"""

_SERVER_FILTER = "namespace = ? AND server = ?"


class Claim(NamedTuple):
    """A task that this dispatcher has marked as running."""

    number: int
    attempts: int
    crashes: int
    id: str
    metadata: bytes
    form: str
    payload: bytes


class TaskOutcome(NamedTuple):
    """The outcome of one attempt at a task. The fields are in the order of the SQL parameters in `Claims.finish`."""

    state: str
    error: str | None
    result_count: int | None
    result_form: str | None
    result: bytes | None
    number: int
    attempts: int


class Claims:
    """The SQL statements that one dispatcher runs on its server's tasks. Each method uses the caller's transaction."""

    def __init__(self, dialect: Dialect, namespace: str, server: str, dispatcher: str) -> None:
        self._is_sqlite = dialect == "sqlite"
        self._skip_locked = "" if self._is_sqlite else "FOR UPDATE SKIP LOCKED"
        self._server_key = namespace, server
        self._dispatcher = dispatcher
        self._channel = work_channel(namespace, server)

    # -- tasks --------------------------------------------------------------------------------------------------------

    def ready_queues(self, tx: Transaction) -> list[str]:
        """Return the keys of the queues that have ready tasks. The query costs one database index lookup per queue."""
        keys = [""]
        while rows := tx.execute(
            f"SELECT queue FROM palm_tasks WHERE {_SERVER_FILTER} AND state = 'ready' AND queue > ? "
            "ORDER BY queue LIMIT 1",
            [*self._server_key, keys[-1]],
        ):
            keys.append(rows[0][0])
        return keys[1:]

    def claim(self, tx: Transaction, queue: str, count: int, max_bytes: int, now: float) -> list[Claim]:
        """Claim up to `count` of the queue's oldest tasks, stopping once their payloads total `max_bytes` or more."""
        numbers = []
        # The query uses a range because `queue = ?` can make PostgreSQL scan the primary key, which includes all
        # finished tasks.
        for number, size in tx.execute(
            f"SELECT number, LENGTH(payload) FROM palm_tasks WHERE {_SERVER_FILTER} AND state = 'ready' AND queue >= ? "
            f"AND queue <= ? ORDER BY queue, number LIMIT ? {self._skip_locked}",
            [*self._server_key, queue, queue, count],
        ):
            if max_bytes > 0:
                numbers.append(number)
                max_bytes -= size
        rows = self._execute_for_tasks(
            tx,
            "UPDATE palm_tasks SET state = 'running', attempts = attempts + 1, dispatcher = ?, started_at = ? "
            "WHERE {numbers} RETURNING number, attempts, crashes, id, metadata, payload_form, payload",
            [self._dispatcher, now],
            numbers,
        )
        return sorted(map(Claim._make, rows))

    def finish(self, tx: Transaction, task_outcomes: Sequence[TaskOutcome], now: float) -> None:
        """Record the outcomes of tasks in the journal. An outcome is ignored if its task was cancelled, or was taken
        over by another dispatcher.
        """
        tx.executemany(
            "UPDATE palm_tasks SET finished_at = ?, due_at = ? + keep_s, state = ?, error = ?, result_count = ?, "
            "result_form = ?, result = ? WHERE number = ? AND attempts = ? AND state = 'running'",
            [(now, now, *outcome) for outcome in task_outcomes],
        )
        numbers = [outcome.number for outcome in task_outcomes]
        tx.notify(FINISHED_CHANNEL, f"{min(numbers)} {max(numbers)}")

    def running(self, tx: Transaction) -> set[tuple[int, int]]:
        """Return `(number, attempts)` for each task that the journal lists as running on this dispatcher."""
        sql = f"SELECT number, attempts FROM palm_tasks WHERE {_SERVER_FILTER} AND state = 'running' AND dispatcher = ?"
        return set(tx.execute(sql, [*self._server_key, self._dispatcher]))

    def requeue(self, tx: Transaction, numbers: Collection[int]) -> None:
        """Return claimed tasks to their queues. The tasks must not be running on any instance."""
        sql = "UPDATE palm_tasks SET state = 'ready' WHERE state = 'running' AND dispatcher = ? AND {numbers}"
        self._execute_for_tasks(tx, sql, [self._dispatcher], numbers)
        if numbers:
            tx.notify(self._channel)

    # -- time ---------------------------------------------------------------------------------------------------------

    def next_due(self, tx: Transaction) -> float | None:
        """Return the time at which the next delayed task or cron schedule is due, or None if there is none."""
        [times] = tx.execute(
            f"SELECT (SELECT MIN(due_at) FROM palm_tasks WHERE {_SERVER_FILTER} AND state = 'scheduled'), "
            f"(SELECT MIN(next_at) FROM palm_schedules WHERE {_SERVER_FILTER})",
            self._server_key * 2,
        )
        return min((at for at in times if at is not None), default=None)

    def start_due(self, tx: Transaction, now: float) -> None:
        """Enqueue a task for each cron schedule that is due, and mark delayed tasks as ready once they are due."""
        enqueue_due_schedules(tx, *self._server_key, now, self._skip_locked)
        if numbers := self._past_due(tx, "scheduled", now):
            self._execute_for_tasks(tx, "UPDATE palm_tasks SET state = 'ready' WHERE {numbers}", [], numbers)
            tx.notify(self._channel)

    def delete_expired(self, tx: Transaction, now: float) -> bool:
        """Delete finished tasks whose retention period has passed. Returns True if there may be more to delete."""
        numbers = [number for state in FINAL_STATES for number in self._past_due(tx, state, now)]
        self._execute_for_tasks(tx, "DELETE FROM palm_tasks WHERE {numbers}", [], numbers)
        return len(numbers) >= MAX_SWEEP_TASKS

    def _past_due(self, tx: Transaction, state: str, now: float) -> list[int]:
        rows = tx.execute(
            f"SELECT number FROM palm_tasks WHERE {_SERVER_FILTER} AND state = '{state}' AND due_at <= ? "
            f"ORDER BY due_at LIMIT {MAX_SWEEP_TASKS} {self._skip_locked}",
            [*self._server_key, now],
        )
        return [number for (number,) in rows]

    # -- dispatchers --------------------------------------------------------------------------------------------------

    def heartbeat(self, tx: Transaction, now: float) -> dict[str, float]:
        """Record that this dispatcher is alive, and return the last heartbeat time of the server's other
        dispatchers.
        """
        tx.execute(
            "INSERT INTO palm_dispatchers (id, namespace, server, seen_at) VALUES (?, ?, ?, ?) "
            "ON CONFLICT (id) DO UPDATE SET seen_at = excluded.seen_at",
            [self._dispatcher, *self._server_key, now],
        )
        correct_schedules(tx, *self._server_key, now)
        sql = f"SELECT id, seen_at FROM palm_dispatchers WHERE {_SERVER_FILTER} AND id <> ? ORDER BY id"
        return dict(tx.execute(sql, [*self._server_key, self._dispatcher]))

    def remove_dead(self, tx: Transaction, dispatcher: str, seen_at: float) -> None:
        """Remove a dispatcher, unless it has sent a heartbeat since `seen_at`."""
        tx.execute("DELETE FROM palm_dispatchers WHERE id = ? AND seen_at = ?", [dispatcher, seen_at])

    def deregister(self, tx: Transaction) -> None:
        tx.execute("DELETE FROM palm_dispatchers WHERE id = ?", [self._dispatcher])

    def take_over(self, tx: Transaction, now: float) -> int:
        """Release the running tasks whose dispatcher has been removed from the journal. Return the number of released
        tasks.
        """
        orphans = tx.execute(
            f"SELECT number, attempts, crashes + 1, id FROM palm_tasks WHERE {_SERVER_FILTER} AND state = 'running' "
            f"AND dispatcher NOT IN (SELECT id FROM palm_dispatchers) {self._skip_locked}",
            self._server_key,
        )
        if task_outcomes := [_dead_letter_outcome(*orphan) for orphan in orphans if orphan[2] >= MAX_CRASHES]:
            self.finish(tx, task_outcomes, now)
        if retried := [number for number, _, crashes, _ in orphans if crashes < MAX_CRASHES]:
            state = f"CASE WHEN crashes + 1 >= {SUSPECT_CRASHES} THEN 'suspect' ELSE 'ready' END"
            sql = f"UPDATE palm_tasks SET state = {state}, crashes = crashes + 1 WHERE {{numbers}}"
            self._execute_for_tasks(tx, sql, [], retried)
            tx.notify(self._channel)
        return len(orphans)

    def release_suspect(self, tx: Transaction) -> None:
        """Allow one of the tasks that are suspected of causing crashes to run, unless another suspected task is already
        ready or running.
        """
        rows = tx.execute(
            f"SELECT state, number FROM palm_tasks WHERE {_SERVER_FILTER} AND crashes >= {SUSPECT_CRASHES} "
            "AND finished_at IS NULL ORDER BY state = 'suspect', number LIMIT 1",
            self._server_key,
        )
        if rows and rows[0][0] == "suspect":
            tx.execute("UPDATE palm_tasks SET state = 'ready' WHERE number = ? AND state = 'suspect'", [rows[0][1]])

    def _execute_for_tasks(
        self, tx: Transaction, sql: str, values: Sequence[object], numbers: Collection[int]
    ) -> list[Row]:
        """Run `sql` for the tasks with the given row numbers.

        The marker `{numbers}` in `sql` is replaced by a condition on the row numbers. That condition adds one SQL
        parameter at the end of the parameter list, so the marker must come after every `?` placeholder in `sql`.
        """
        if not numbers:
            return []
        number_list = ",".join(map(str, sorted(numbers)))
        if self._is_sqlite:
            return tx.execute(
                sql.format(numbers="number IN (SELECT value FROM json_each(?))"), [*values, f"[{number_list}]"]
            )
        return tx.execute(sql.format(numbers="number = ANY(CAST(? AS BIGINT[]))"), [*values, f"{{{number_list}}}"])


def _dead_letter_outcome(number: int, attempts: int, crashes: int, id: str) -> TaskOutcome:
    error = DeadLettered(
        f"task {id!r} was dead-lettered: {crashes} processes died or disconnected while dispatching it"
    )
    return TaskOutcome("failed", encode_error(error), None, None, None, number, attempts)

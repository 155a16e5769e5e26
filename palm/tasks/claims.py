"""The SQL with which a dispatcher claims tasks, records their outcomes, and takes over those of a dead dispatcher.

Claiming a task increments its `attempts` column, and an outcome is recorded only if that number is still the same. A
dispatcher that was wrongly presumed dead therefore cannot overwrite the outcome of a later attempt. The column `due_at`
is the time at which a delayed task becomes ready, or at which a finished task is deleted.
"""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Collection, Mapping, NamedTuple, Sequence

from palm.core.message import StoredRetry
from palm.errors import DeadLettered, FateUnknown, PalmError
from palm.tasks.blocking import CAN_EXPIRE
from palm.tasks.notices import CHECK, DUE
from palm.tasks.records import encode_error, encode_try
from palm.tasks.schedules import correct_schedules, enqueue_due_schedules, next_schedule_at
from palm.tasks.states import FINAL_STATES
from palm.tasks.transaction import MAX_SWEEP_TASKS, TaskTransaction, final_state, first_column

SUSPECT_CRASHES = 2
"""A task becomes a *suspect* after this many dispatchers have died while running it. Suspects run one at a time.
Otherwise a task that crashes its process would also interrupt the other tasks in that process, and use up their limited
attempts. The same threshold is hard-coded in the SQL definition of the index `palm_tasks_suspects`.
"""

MAX_CRASHES = 5

MAX_DELETED_TASKS = 500
"""The maximum number of tasks that one transaction deletes."""

MAX_JOINED_RESULTS_BYTES = 1 << 20

_SERVER_FILTER = "namespace = ? AND server = ?"
_IS_SAME_ATTEMPT = "number = ? AND attempts = ? AND state = 'running'"
# The queries use a range because `queue = ?` can make PostgreSQL scan the primary key, which includes finished tasks.
_READY = (
    f"FROM palm_tasks WHERE {_SERVER_FILTER} AND state = 'ready' AND queue >= ? AND queue <= ? AND number >= ? AND NOT "
    "EXISTS (SELECT 1 FROM palm_task_pauses WHERE namespace = ? AND REPLACE(?, pattern, '') <> ?) "
    "ORDER BY queue, number LIMIT ?"
)


class Claim(NamedTuple):
    """A task that this dispatcher has marked as running.

    After a failed try, `stage` is the index of the stage that raised, and `payload` is that stage's input.
    """

    number: int
    attempts: int
    crashes: int
    id: str
    metadata: bytes
    form: str
    payload: bytes
    enqueued_at: float
    start_by: float | None
    key: str | None
    failed_tries: int
    stage: int
    history: str


class TaskOutcome(NamedTuple):
    """The outcome of one attempt at a task: its results, or an error that is final unless `retry` is set."""

    number: int
    attempts: int
    result_count: int = 0
    result_form: str = ""
    result: bytes = b""
    error: PalmError | None = None
    retry: StoredRetry | None = None


class Claims:
    """The SQL statements that one dispatcher runs on its server's tasks. Each method uses the caller's transaction."""

    def __init__(self, namespace: str, server: str, dispatcher: str) -> None:
        self._server = server
        self._server_key = namespace, server
        self._dispatcher = dispatcher

    # -- tasks --------------------------------------------------------------------------------------------------------

    def ready_queues(self, tx: TaskTransaction) -> dict[str, int]:
        """Return the first ready row number of each queue that has one. This costs one index lookup per queue."""
        found = [("", 0)]
        while rows := tx.execute(
            f"SELECT queue, number FROM palm_tasks WHERE {_SERVER_FILTER} AND state = 'ready' AND queue > ? "
            "ORDER BY queue, number LIMIT 1",
            [*self._server_key, found[-1][0]],
        ):
            found += rows
        return dict(found[1:])

    def claim(
        self, tx: TaskTransaction, queue: str, first: int, count: int, max_bytes: int
    ) -> tuple[list[Claim], bool]:
        """Claim up to `count` of the queue's tasks from row number `first` on, stopping once their payloads total
        `max_bytes`. Also returns whether the queue has more. A paused queue counts as empty.
        """
        numbers = []
        sql = f"SELECT number, LENGTH(COALESCE(resume_payload, payload)) {_READY} {tx.skip_locked if count else ''}"
        ready = tx.execute(sql, [*self._ready_values(queue, first), count or 1])
        for number, size in ready[:count]:
            if max_bytes > 0:
                numbers.append(number)
                max_bytes -= size
        # The trigger `palm_guard_claim` checks the tasks for which `vetted_at` is not set, and may withhold them.
        rows = tx.for_tasks(
            "UPDATE palm_tasks SET state = 'running', attempts = attempts + 1, dispatcher = ?, started_at = ?, "
            "vetted_at = CASE WHEN is_blocked = 0 AND start_by IS NULL THEN CAST(? AS DOUBLE PRECISION) END, "
            "key_holder = CASE WHEN key IS NOT NULL THEN ? END WHERE number {numbers} RETURNING number, attempts, "
            "crashes, id, metadata, payload_form, COALESCE(resume_payload, payload), enqueued_at, "
            "CASE WHEN crashes = 0 THEN start_by END, key, failed_tries, resume_stage, history",
            numbers,
            *(self._dispatcher, tx.now, tx.now, self._dispatcher),
        )
        if len(rows) < len(numbers):
            tx.notify(self._server, f"{CHECK} {numbers[0]}")
        return sorted(map(Claim._make, rows)), len(ready) >= (count or 1) or len(numbers) < len(ready)

    def _ready_values(self, queue: str, first: int) -> list[object]:
        return [*self._server_key, queue, queue, first, self._server_key[0], queue, queue]

    def finish(self, tx: TaskTransaction, outcomes: Sequence[TaskOutcome]) -> list[int]:
        """Record outcomes, except those of tasks that were cancelled or taken over. Returns the numbers of the tasks
        that others wait for, which the caller should pass to `blocking.advance` after the commit.
        """
        done = defaultdict[tuple[int, str], list[TaskOutcome]](list)
        failed, retried = [], []
        with_error = [outcome.number for outcome in outcomes if outcome.error is not None]
        sql = "SELECT number, started_at FROM palm_tasks WHERE number {numbers}"
        started_at = dict[int, float](tx.for_tasks(sql, with_error))
        for outcome in sorted(outcomes, key=lambda outcome: outcome.number):
            if (error := outcome.error) is None:
                done[outcome.result_count, outcome.result_form].append(outcome)
                continue
            entry = encode_try(
                tx.now, getattr(error, "instance", self._dispatcher), error, started_at.get(outcome.number)
            )
            if (retry := outcome.retry) is None:
                failed.append((final_state(error), encode_error(error), tx.now, tx.now, entry, *outcome[:2]))
            else:
                retried.append(
                    (tx.now + retry.delay / 1e9, retry.tries, retry.stage, retry.payload, entry, *outcome[:2])
                )
        for (count, form), group in done.items():
            self._store_results(tx, count, form, group)
        if failed:
            tx.raw.executemany(
                "UPDATE palm_tasks SET state = ?, error = ?, finished_at = ?, due_at = ? + keep_s, failed_tries = 0, "
                f"resume_stage = 0, resume_payload = NULL, history = history || ? WHERE {_IS_SAME_ATTEMPT}",
                failed,
            )
        if retried:
            tx.raw.executemany(
                "UPDATE palm_tasks SET state = 'scheduled', due_at = ?, failed_tries = ?, resume_stage = ?, "
                "resume_payload = COALESCE(?, resume_payload), start_by = NULL, "
                f"crashes = 0, history = history || ? WHERE {_IS_SAME_ATTEMPT}",
                retried,
            )
            tx.notify(self._server, f"{DUE} {min(row[0] for row in retried)!r}")
        numbers = [outcome.number for outcome in outcomes]
        tx.notify_finished(numbers)
        return first_column(
            tx.for_tasks("SELECT number FROM palm_tasks WHERE is_watched = 1 AND number {numbers}", numbers)
        )

    def _store_results(self, tx: TaskTransaction, count: int, form: str, outcomes: Sequence[TaskOutcome]) -> None:
        sql = (
            "UPDATE palm_tasks SET state = 'done', finished_at = ?, due_at = ? + keep_s, result_count = ?, "
            "result_form = ?, resume_payload = NULL, result = "
        )
        shared = tx.now, tx.now, count, form
        sizes = [len(outcome.result) for outcome in outcomes]
        if tx.dialect == "sqlite" or len(outcomes) == 1 or sum(sizes) > MAX_JOINED_RESULTS_BYTES:
            rows = [(*shared, outcome.result, *outcome[:2]) for outcome in outcomes]
            tx.raw.executemany(f"{sql}? WHERE {_IS_SAME_ATTEMPT}", rows)
            return
        # One statement for all tasks costs a fraction of one for each. The results travel as one string of bytes.
        columns = [outcome.number for outcome in outcomes], [outcome.attempts for outcome in outcomes], sizes
        tx.execute(
            f"{sql}SUBSTRING(CAST(? AS BYTEA) FROM CAST(stop - size + 1 AS INTEGER) FOR size) FROM (SELECT task, "
            "attempt, size, SUM(size) OVER (ROWS UNBOUNDED PRECEDING) AS stop FROM UNNEST(CAST(? AS BIGINT[]), "
            "CAST(? AS INTEGER[]), CAST(? AS INTEGER[])) AS listed (task, attempt, size)) AS ended "
            "WHERE number = task AND attempts = attempt AND state || '' = 'running'",
            [
                *shared,
                b"".join(outcome.result for outcome in outcomes),
                *(f"{{{','.join(map(str, column))}}}" for column in columns),
            ],
        )

    def running(self, tx: TaskTransaction, among: Collection[int] | None = None) -> set[tuple[int, int]]:
        """Return `(number, attempts)` for each task that the journal lists as running on this dispatcher."""
        sql = "SELECT number, attempts FROM palm_tasks WHERE dispatcher = ? AND"
        if among is not None:
            return set(tx.for_tasks(f"{sql} state || '' = 'running' AND number {{numbers}}", among, self._dispatcher))
        return set(tx.execute(f"{sql} state = 'running' AND {_SERVER_FILTER}", [self._dispatcher, *self._server_key]))

    def requeue(self, tx: TaskTransaction, numbers: Collection[int]) -> None:
        """Return claimed tasks to their queues. The tasks must not be running on any instance."""
        tx.update_waiting("state = 'ready'", numbers, self._dispatcher, where="state = 'running' AND dispatcher = ?")

    def interrupt(self, tx: TaskTransaction, numbers: Collection[int], key_delay_s: float) -> None:
        """Return started tasks to their queues, without counting a crash. A task with a key waits for `key_delay_s`."""
        tx.update_waiting(
            "state = CASE WHEN key IS NULL THEN 'ready' ELSE 'scheduled' END, start_by = NULL, "
            "due_at = CASE WHEN key IS NULL THEN due_at ELSE ? END",
            numbers,
            *(tx.now + key_delay_s, self._dispatcher),
            where="state = 'running' AND dispatcher = ?",
        )

    def held_keys(self, tx: TaskTransaction) -> list[int]:
        """List the tasks whose keys this dispatcher holds, or a dead one did. A dispatcher holds a key until the
        function has returned, even if the task is cancelled or deleted.
        """
        sql = (
            "SELECT number FROM palm_tasks WHERE namespace = ? AND key_holder IS NOT NULL "
            "AND key_holder NOT IN (SELECT id FROM palm_dispatchers WHERE id <> ?)"
        )
        return first_column(tx.execute(sql, [tx.namespace, self._dispatcher]))

    def release_keys(self, tx: TaskTransaction, numbers: Collection[int]) -> list[int]:
        """Release the keys of these tasks, unless another live dispatcher holds them. Returns those released."""
        sql = (
            "UPDATE palm_tasks SET key_holder = NULL, needs_check = 1 WHERE COALESCE(key_holder, '') <> '' AND "
            "key_holder NOT IN (SELECT id FROM palm_dispatchers WHERE id <> ?) AND number {numbers} RETURNING number"
        )
        return first_column(tx.for_tasks(sql, numbers, self._dispatcher))

    def fail_overdue(self, tx: TaskTransaction, queue: str, due_before: float, error: PalmError) -> None:
        """Fail the queue's oldest ready tasks if they have been due since `due_before`."""
        sql = f"SELECT number, due_at {_READY} {tx.skip_locked}"
        rows = tx.execute(sql, [*self._ready_values(queue, 0), MAX_SWEEP_TASKS])
        tx.fail({number: error for number, due_at in rows if (due_at or 0) <= due_before})

    # -- time ---------------------------------------------------------------------------------------------------------

    def next_due(self, tx: TaskTransaction, since: float) -> float:
        """Return the first time from `since` on at which a delayed task is due, or the next firing of a schedule if
        that is earlier. Returns infinity if there is neither.
        """
        rows = tx.execute(
            f"SELECT due_at FROM palm_tasks WHERE {_SERVER_FILTER} AND state = 'scheduled' AND due_at >= ? "
            "ORDER BY due_at LIMIT 1",
            [*self._server_key, since],
        )
        return min([next_schedule_at(tx, self._server), *(due_at for (due_at,) in rows)])

    def start_due(self, tx: TaskTransaction, since: float) -> float:
        """Fire the schedules that are due, and mark delayed tasks as ready. Returns the next call's `since`."""
        enqueue_due_schedules(tx, self._server)
        rows = tx.execute(
            f"SELECT number, due_at FROM palm_tasks WHERE {_SERVER_FILTER} AND state = 'scheduled' AND due_at >= ? "
            f"AND due_at <= ? ORDER BY due_at LIMIT {MAX_SWEEP_TASKS} {tx.skip_locked}",
            [*self._server_key, since, tx.now],
        )
        tx.update_waiting("state = 'ready'", first_column(rows))
        return rows[-1][1] if rows else since

    def past_deadline(self, tx: TaskTransaction) -> list[int]:
        """List waiting tasks whose time to start has passed."""
        sql = f"SELECT number FROM palm_tasks WHERE {_SERVER_FILTER} AND {CAN_EXPIRE} AND start_by <= ?"
        return first_column(tx.execute(f"{sql} ORDER BY start_by LIMIT {MAX_SWEEP_TASKS}", [*self._server_key, tx.now]))

    def past_keep(self, tx: TaskTransaction, limit: int) -> list[int]:
        """List finished tasks whose retention period has passed."""
        numbers: list[int] = []
        for state in FINAL_STATES:
            rows = tx.execute(
                f"SELECT number FROM palm_tasks WHERE {_SERVER_FILTER} AND state = '{state}' AND due_at <= ? "
                f"AND is_watched = 0 ORDER BY due_at LIMIT ? {tx.skip_locked}",
                [*self._server_key, tx.now, limit - len(numbers)],
            )
            numbers += first_column(rows)
        return numbers

    def delete_past_keep(self, tx: TaskTransaction) -> bool:
        """Delete a few of the tasks that `past_keep` lists. Returns True if there may be more."""
        numbers = self.past_keep(tx, MAX_DELETED_TASKS)
        tx.for_tasks("DELETE FROM palm_tasks WHERE number {numbers}", numbers)
        return len(numbers) == MAX_DELETED_TASKS

    def oldest_snapshot(self, tx: TaskTransaction) -> str | None:
        """Return a value that stays the same for as long as one transaction keeps PostgreSQL from removing old rows."""
        if tx.dialect == "sqlite":
            return None
        [(oldest,)] = tx.execute(
            "SELECT CAST(backend_xmin AS TEXT) FROM pg_stat_activity WHERE datname = current_database() "
            "OR datname IS NULL ORDER BY age(backend_xmin) DESC NULLS LAST LIMIT 1"
        ) or [(None,)]
        return None if oldest is None else str(oldest)

    # -- dispatchers --------------------------------------------------------------------------------------------------

    def heartbeat(
        self, tx: TaskTransaction, functions: Collection[str], missing: Mapping[str, str]
    ) -> dict[str, float]:
        """Record that this dispatcher is alive, and return the last heartbeat time of the server's other dispatchers.

        `functions` are those of the dispatcher's own instance. `missing` has the error of each route whose tasks are
        waiting for a function that no instance has.
        """
        # If the table is locked, wait here. An idle dispatcher would otherwise take the blocked ones for dead.
        tx.execute("UPDATE palm_tasks SET crashes = 0 WHERE number = 0")
        tx.execute(
            "INSERT INTO palm_dispatchers (id, namespace, server, seen_at, functions, missing) "
            "VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE SET seen_at = excluded.seen_at, "
            "missing = excluded.missing",
            [self._dispatcher, *self._server_key, tx.now, json.dumps(sorted(functions)), json.dumps(missing)],
        )
        correct_schedules(tx.raw, *self._server_key, tx.now)
        sql = f"SELECT id, seen_at FROM palm_dispatchers WHERE {_SERVER_FILTER} AND id <> ? ORDER BY id"
        return dict(tx.execute(sql, [*self._server_key, self._dispatcher]))

    def remove_dead(self, tx: TaskTransaction, dispatcher: str, seen_at: float) -> None:
        """Remove a dispatcher, unless it has sent a heartbeat since `seen_at`."""
        tx.execute("DELETE FROM palm_dispatchers WHERE id = ? AND seen_at = ?", [dispatcher, seen_at])

    def deregister(self, tx: TaskTransaction) -> None:
        tx.execute("DELETE FROM palm_dispatchers WHERE id = ?", [self._dispatcher])

    def take_over(self, tx: TaskTransaction) -> int:
        """Release the running tasks whose dispatcher has been removed from the journal, and return their number."""
        orphans = tx.execute(
            f"SELECT number, crashes + 1, id, dispatcher, started_at FROM palm_tasks WHERE {_SERVER_FILTER} "
            f"AND state = 'running' AND dispatcher NOT IN (SELECT id FROM palm_dispatchers) {tx.skip_locked}",
            self._server_key,
        )
        if orphans:
            lost = FateUnknown("the process died or disconnected")
            tx.raw.executemany(
                "UPDATE palm_tasks SET crashes = crashes + 1, history = history || ? WHERE number = ?",
                [(encode_try(tx.now, dispatcher, lost, start), number) for number, _, _, dispatcher, start in orphans],
            )
            tx.fail({number: _dead_letter(id, count) for number, count, id, *_ in orphans if count >= MAX_CRASHES})
            state = f"state = CASE WHEN crashes >= {SUSPECT_CRASHES} THEN 'suspect' ELSE 'ready' END"
            tx.update_waiting(state, first_column(orphans), where="finished_at IS NULL")
        return len(orphans)

    def release_suspect(self, tx: TaskTransaction) -> None:
        """Allow one of the tasks that are suspected of causing crashes to run, unless another suspected task is already
        ready or running.
        """
        rows = tx.execute(
            f"SELECT state, number FROM palm_tasks WHERE {_SERVER_FILTER} AND crashes >= {SUSPECT_CRASHES} "
            "AND finished_at IS NULL ORDER BY state = 'suspect', number LIMIT 1",
            self._server_key,
        )
        if rows and rows[0][0] == "suspect":
            tx.update_waiting("state = 'ready'", [rows[0][1]], where="state = 'suspect'")


def _dead_letter(id: str, crashes: int) -> DeadLettered:
    return DeadLettered(
        f"task {id!r} was dead-lettered: {crashes} processes died or disconnected while dispatching it. If its "
        "function can crash, or holds the GIL for seconds and so stops the heartbeats, give it process=True"
    )

"""`TaskTransaction`, which holds the SQL that clients and dispatchers share when they change tasks."""

from __future__ import annotations

import time
from contextlib import contextmanager
from functools import partial
from math import inf
from operator import call
from typing import Any, Callable, Collection, Iterator, Mapping, Sequence
from zlib import crc32

from palm.errors import JobCancelled, PalmError
from palm.journal.stalls import LabelledWriter
from palm.ports.journal import Dialect, Journal, PlannerHint, Row, Statement, Transaction
from palm.tasks.notices import DUE, FINISHED_CHANNEL, READY, lane_tag, work_channel
from palm.tasks.queries import Queries, Result, query
from palm.tasks.records import Lane, encode_error
from palm.tasks.task_log import FAILURE_COLUMNS, TaskFailure, task_log

MAX_SWEEP_TASKS = 2_000
"""The maximum number of tasks that one statement of a background or bulk operation selects."""

WAITING = "number, server, state, due_at, queue, resume_stage, CASE WHEN resume_stage > 0 THEN is_split ELSE 0 END"

GO_HOME = "server = COALESCE(first_server, server), first_server = NULL"
"""The SQL assignments that return a task from the server of a later stage to the first server of its route."""

FAIL = f"state = ?, error = ?, finished_at = ?, due_at = ? + keep_s, {GO_HOME}"
"""The SQL assignments that end a task with an error. Run them through `TaskTransaction.end_with_errors`."""

PREFER_INDEXES = PlannerHint(
    "SELECT set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true), "
    "set_config('enable_sort', 'off', true), set_config('jit', 'off', true)"
)


class TaskTransaction:
    """An open write transaction on the tasks of one namespace.

    Attributes:
        now: The time at which the transaction began.
        notices: The server and text of each notice that the transaction has sent to dispatchers.
        failures: The tasks that the transaction has ended with an error.
        skip_locked: The clause with which a query locks its rows, and skips those that others have locked.
        skip_changing: The same, but it does not skip a row that a caller's transaction holds because of `unique=`.
    """

    def __init__(self, tx: Transaction, dialect: Dialect, namespace: str) -> None:
        self.raw = tx
        self.execute = tx.execute
        self.dialect = dialect
        self.namespace = namespace
        self.now = time.time()
        self.notices: list[tuple[str, str]] = []
        self.failures: list[TaskFailure] = []
        self._unsent: list[tuple[str, str]] = []
        self.skip_locked = "" if dialect == "sqlite" else "FOR UPDATE SKIP LOCKED"
        self.skip_changing = "" if dialect == "sqlite" else "FOR NO KEY UPDATE SKIP LOCKED"

    def run(self, queries: Queries[Result], *, commits: bool = False) -> Result:
        """Run the statements that `queries` yields, and return its result.

        With `commits`, the first round trip goes through `Transaction.commit_batch`.
        """
        try:
            statements = next(queries)
            if commits:
                self.send_notifications()
                statements = queries.send(self.raw.commit_batch(statements))
            while True:
                statements = queries.send(self.raw.execute_batch(statements))
        except StopIteration as stop:
            result: Result = stop.value
            return result

    def for_tasks(self, sql: str, numbers: Collection[int], *values: object) -> list[Row]:
        """Run `sql` for the tasks with the given row numbers.

        Each marker `{numbers}` in `sql` is replaced by a test for those numbers, as in `WHERE number {numbers}`. The
        tests take the last parameters, so the markers must come after every `?` in `sql`.
        """
        return self.execute(*self.with_numbers(sql, numbers, *values)) if numbers else []

    def defer_for_tasks(self, sql: str, numbers: Collection[int], *values: object) -> None:
        """Like `for_tasks`, but through `Transaction.defer`."""
        if numbers:
            self.raw.defer(*self.with_numbers(sql, numbers, *values))

    def query_tasks(self, sql: str, numbers: Collection[int], *values: object) -> Queries[list[Row]]:
        """Like `for_tasks`, but it can share its round trip."""
        if not numbers:
            return []
        return (yield from query(*self.with_numbers(sql, numbers, *values)))

    def with_numbers(self, sql: str, numbers: Collection[int], *values: object) -> Statement:
        """Return the statement that `for_tasks` runs."""
        listed = ",".join(map(str, sorted(numbers)))
        if self.dialect == "sqlite":
            test, listed = "IN (SELECT value FROM json_each(?))", f"[{listed}]"
        else:
            test, listed = "= ANY(CAST(? AS BIGINT[]))", f"{{{listed}}}"
        return sql.replace("{numbers}", test), [*values, *[listed] * sql.count("{numbers}")]

    def is_among(self, query: str) -> str:
        return is_among(self.dialect, query)

    def first_of_each(
        self, group: Sequence[str], then: Sequence[str], where: str, *values: object
    ) -> Queries[list[Row]]:
        """Return the columns `group` and `then` of each group's first matching task, in the order of those columns.

        An index must have that order. The query then costs one lookup for each group (a loose index scan).
        """
        columns = ", ".join([*group, *then])
        matching = f"SELECT number FROM palm_tasks WHERE {where}"
        last_group = ", ".join(f"(SELECT {column} FROM palm_tasks WHERE number = head.task)" for column in group)
        heads = (
            f"WITH RECURSIVE head (task) AS (SELECT ({matching} ORDER BY {columns} LIMIT 1) UNION ALL "
            f"SELECT ({matching} AND ({', '.join(group)}) > ({last_group}) ORDER BY {columns} LIMIT 1) "
            "FROM head WHERE task IS NOT NULL) SELECT task FROM head"
        )
        rows = yield from query(f"SELECT {columns} FROM palm_tasks WHERE number {self.is_among(heads)}", values * 2)
        return sorted(rows)

    def prefer_indexes(self) -> None:
        """Make PostgreSQL use indexes. The statistics of a queue are always out of date, and a plan that trusts them
        can read every row.
        """
        if self.dialect == "postgresql":
            self.raw.defer(PREFER_INDEXES)

    def plan_afresh(self) -> None:
        """Keep PostgreSQL from reusing the plan of a join. One that it made for a small table reads every row."""
        if self.dialect == "postgresql":
            self.raw.defer(PlannerHint("SET LOCAL plan_cache_mode = force_custom_plan"))

    def reuse_plans(self) -> None:
        """Make PostgreSQL plan each prepared statement only once. It often expects to gain from planning again."""
        if self.dialect == "postgresql":
            self.raw.defer(PlannerHint("SET LOCAL plan_cache_mode = force_generic_plan"))

    def locking_namespace(self) -> list[Statement]:
        """Return the statements that wait for other transactions which block or unblock tasks.

        They must be in the same request as the commit. Otherwise a frozen process could hold up the whole namespace.
        """
        lock = "SELECT pg_advisory_xact_lock(?)", [crc32(self.namespace.encode()) + (1 << 40)]
        return [lock] if self.dialect == "postgresql" else []

    def fail(self, errors: Mapping[int, PalmError]) -> None:
        """End each of the tasks with its error, unless it has finished. The keys are row numbers."""
        if errors:
            sql = f"UPDATE palm_tasks SET {FAIL} WHERE number = ? AND finished_at IS NULL"
            updates = [(sql, (*self.failure_values(error), number)) for number, error in sorted(errors.items())]
            self.run(self.end_with_errors(updates))
            self.notify_finished(errors)

    def end_with_errors(self, updates: Sequence[Statement]) -> Queries[None]:
        """Run statements that apply `FAIL`, and add the tasks that they have changed to `failures`."""
        if updates:
            changed = yield [(f"{sql} RETURNING {FAILURE_COLUMNS}", values) for sql, values in updates]
            self.failures += [TaskFailure._make(row) for rows in changed for row in rows]

    def adopt_failures(self, unconfirmed: Sequence[TaskFailure]) -> None:
        """Add to `failures` those of an earlier transaction that has committed, although it got no reply."""
        sql = "SELECT number, finished_at FROM palm_tasks WHERE error IS NOT NULL AND number {numbers}"
        stored = set(map(tuple, self.for_tasks(sql, [failure.number for failure in unconfirmed])))
        self.failures += [failure for failure in unconfirmed if (failure.number, failure.finished_at) in stored]

    def failure_values(self, error: PalmError) -> tuple[object, ...]:
        """Return the parameters of `FAIL`."""
        return "cancelled" if isinstance(error, JobCancelled) else "failed", encode_error(error), self.now, self.now

    def update_waiting(self, changes: str, numbers: Collection[int], *values: object, where: str = "TRUE") -> list[int]:
        """Apply the SQL assignments `changes`, which make tasks ready or delayed, and notify their dispatchers. Returns
        the numbers of the tasks that matched `where`.
        """
        return self.run(self.change_waiting(changes, numbers, *values, where=where))

    def change_waiting(
        self, changes: str, numbers: Collection[int], *values: object, where: str = "TRUE"
    ) -> Queries[list[int]]:
        """Like `update_waiting`, but it can share its round trip."""
        sql = f"UPDATE palm_tasks SET {changes} WHERE {unindexed(where)} AND number {{numbers}} RETURNING {WAITING}"
        rows = yield from self.query_tasks(sql, numbers, *values)
        self.notify_waiting(rows)
        return first_column(rows)

    def notify_waiting(self, rows: Sequence[Sequence[Any]]) -> None:
        """Tell the dispatchers about those of the tasks that are ready or delayed. `rows` has the columns `WAITING`."""
        first: dict[tuple[str, Lane], int] = {}
        due: dict[str, float] = {}
        for number, server, state, due_at, *lane in sorted(map(tuple, rows)):
            if state == "ready":
                first.setdefault((server, Lane(*lane)), number)
            elif state == "scheduled" and due_at is not None:
                due[server] = min(due_at, due.get(server, inf))
        for (server, ready_lane), number in first.items():
            self.notify(server, f"{READY} {number} {lane_tag(*ready_lane)}")
        for server, due_at in due.items():
            self.notify(server, f"{DUE} {due_at!r}")

    def notify(self, server: str, text: str = "") -> None:
        self.notices.append((server, text))
        self.publish(work_channel(self.namespace, server), text)

    def publish(self, channel: str, text: str) -> None:
        self._unsent.append((channel, text))

    def remind(self, server: str, text: str) -> None:
        """Send a notice only to the dispatcher that runs this transaction."""
        self.notices.append((server, text))

    def notify_finished(self, numbers: Collection[int]) -> None:
        self._unsent.append((FINISHED_CHANNEL, f"{min(numbers)} {max(numbers)}"))

    def send_notifications(self) -> None:
        """Pass the notifications to the database. Doing so last lets them share the commit's round trip."""
        for channel, text in self._unsent:
            self.raw.notify(channel, text)
        self._unsent.clear()


@contextmanager
def task_transaction(
    journal: Journal,
    namespace: str,
    writer: LabelledWriter | None = None,
    run_logging: Callable[[Callable[[], None]], None] = call,
) -> Iterator[TaskTransaction]:
    with (writer or journal).transaction() as tx:
        tasks = TaskTransaction(tx, journal.dialect, namespace)
        tasks.prefer_indexes()
        yield tasks
        tasks.send_notifications()
    if tasks.failures:
        # Django's journal joins the caller's transaction, which has yet to commit.
        on_commit = getattr(journal, "on_commit", call)
        on_commit(partial(run_logging, partial(task_log().log_failures, tasks.failures)))


def first_column(rows: Sequence[Row]) -> list[int]:
    return [row[0] for row in rows]


def is_among(dialect: Dialect, query: str) -> str:
    """Return the test `IN (query)` in a form that PostgreSQL answers with one index lookup for each row of it."""
    return f"IN ({query})" if dialect == "sqlite" else f"= ANY(ARRAY({query}))"


def number_of(id: str, namespace: str = "?") -> str:
    """Return the SQL for the row number of the task with this id, which it uses twice, after the namespace.

    The range and the order select the unique index. With an equality, a plan that PostgreSQL has made for a small table
    can read the whole namespace through another index.
    """
    in_range = f"namespace = {namespace} AND id BETWEEN {id} AND {id}"
    return f"(SELECT number FROM palm_tasks AS named WHERE {in_range} ORDER BY id LIMIT 1)"


def unindexed(condition: str) -> str:
    """Return the SQL condition in a form that no index can answer, for a statement that names its rows by number.

    If its statistics show an empty table, PostgreSQL would rather read a whole index than look up several rows.
    """
    return f"COALESCE({condition}, FALSE)"


def listed_ids(dialect: Dialect, column: str) -> str:
    """Return the SQL table `listed`, whose `value` is each id in a column that holds a JSON list."""
    each = f"json_each({column})" if dialect == "sqlite" else f"json_array_elements_text(CAST({column} AS JSON))"
    return f"{each} AS listed"


LISTED_NUMBER = number_of("listed.value", "task.namespace")
"""The SQL for the row number of an id in `listed_ids`, for a column of the table `task`."""

"""The time to count the tasks that await a retry, as `palm tasks` and the dashboard do, in PostgreSQL and in SQLite.

One server has a million tasks, and all of them await a retry. That is the worst case for one server, because the query
returns every task that it reads. The rows are inserted with SQL, which is much faster than running the tasks.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

from bench.harness.figures import Figure, without_target
from bench.harness.processes import Fleet, journal_folder
from bench.tasks.postgres_tasks import start_postgres
from palm.errors import HandlerFailed
from palm.journal.urls import open_journal
from palm.tasks import counts
from palm.tasks.awaited_retries import MAX_READ_TASKS, awaited_retries
from palm.tasks.records import encode_try, queue_for
from palm.tasks.table import TaskTable

ROWS_PER_COMMIT = 50_000

_INSERT = """
INSERT INTO palm_tasks (
    id, namespace, server, state, payload_form, metadata, payload, enqueued_at, started_at, failed_tries,
    queue, history, due_at
)
WITH RECURSIVE numbers(n) AS (SELECT CAST(? AS INTEGER) UNION ALL SELECT n + 1 FROM numbers WHERE n + 1 < ?)
SELECT 'task-' || n, 'palm', 'crm', 'scheduled', '', '', '', n, n, 1, ?, ?, ? + n FROM numbers
"""


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    total = 100 if smoke else 1_000_000
    with journal_folder() as folder, Fleet() as fleet:
        urls = {"postgres": f"{start_postgres(fleet, Path(folder))}/postgres", "sqlite": f"sqlite:///{folder}/tasks.db"}
        for database, url in urls.items():
            with closing(open_journal(url)) as journal:
                table = TaskTable(journal, "palm")
                _fill(table, total)
                backlogs = counts.backlogs(table)
                assert [backlog.delayed for backlog in backlogs] == [total], "tasks are missing"
                yield without_target(
                    f"retry_count_{database}", "ms", [_time_ms(table, backlogs) for _ in range(rounds)]
                )


def _fill(table: TaskTable, total: int) -> None:
    now = time.time()
    history = encode_try(now, "", HandlerFailed(kind="ConnectionError", text="token has expired"), None)
    queue = queue_for("crm.sync", 0).key
    for start in range(0, total, ROWS_PER_COMMIT):
        with table.journal.transaction() as tx:
            tx.execute(_INSERT, [start, min(start + ROWS_PER_COMMIT, total), queue, history, now + 3600])


def _time_ms(table: TaskTable, backlogs: Sequence[counts.Backlog]) -> float:
    began = time.perf_counter()
    [retries] = awaited_retries(table, backlogs)
    elapsed_s = time.perf_counter() - began
    assert retries.tasks == min(backlogs[0].delayed, 2 * MAX_READ_TASKS), "the count is wrong"
    return 1000 * elapsed_s

"""The age of each server's oldest free task, behind long backlogs. The model of the table checks the short ones."""

from __future__ import annotations

import json
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

import palm
from palm.cli.main import main
from palm.journal.pool import PooledJournal
from palm.journal.urls import open_journal
from palm.tasks.records import queue_for
from palm.tasks.table import TaskTable
from palm.tasks.waits import MAX_READ_TASKS, oldest_waits_s
from tests.tasks.table_dispatcher import MemoryDatabase

MANY = MAX_READ_TASKS + 1


@pytest.fixture(params=["sqlite", "postgresql"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/journal.db" if request.param == "sqlite" else request.getfixturevalue("postgres_url")


def test_oldest_task_is_found_behind_paused_tasks_and_retries(url: str, capsys) -> None:
    with palm.Client(journal=url) as client, closing(open_journal(url)) as journal:

        def enqueue(route: str, payload: object, count: int, age_s: float) -> None:
            ids = [task.id for task in client.enqueue_many(route, [payload] * count)]
            with journal.transaction() as tx:
                sql = "UPDATE palm_tasks SET enqueued_at = ?, due_at = ? WHERE id = ?"
                tx.executemany(sql, [(began - age_s, began - age_s, id) for id in ids])

        table, began = TaskTable(journal, "palm"), time.time()
        enqueue("mail.paused", b"", MANY, 9000)
        enqueue("mail.send", b"", 1, 1000)
        enqueue("django.run", {"task": "shop.paused"}, MANY, 9000)
        enqueue("django.run", {"task": "shop.charge"}, 1, 2000)
        enqueue("video.encode", b"", MANY, 0)  # like retries, they are first in the queue, but became due last
        enqueue("video.encode", b"", 1, 3000)
        client.enqueue("idle.run", delay=9000)
        table.pause("mail.paused")
        table.pause("shop.paused")
        waits_s = oldest_waits_s(table)
    assert {server: wait_s // 1000 for server, wait_s in waits_s.items()} == {"mail": 1, "django": 2, "video": 3}
    assert main(["tasks", "--journal", url, "--json"]) == 0
    assert [row["oldest_wait_s"] // 1000 for row in json.loads(capsys.readouterr().out)] == [2, 0, 1, 3]
    assert main(["tasks", "--journal", url]) == 0
    assert int(capsys.readouterr().out.splitlines()[1].split()[8]) // 1000 == 2


def test_cost_does_not_grow_with_the_backlog() -> None:
    """The cost is counted in steps of SQLite's virtual machine."""
    database, costs = MemoryDatabase(), []
    columns = "id, name, server, queue, namespace, state, due_at, enqueued_at, payload_form, metadata, payload"
    sql = f"INSERT INTO palm_tasks ({columns}) VALUES (?, ?, ?, ?, 'palm', 'ready', 1, 1, '', '', '')"
    with closing(PooledJournal(database)) as journal:
        table = TaskTable(journal, "palm")
        table.pause("mail.paused")
        for count in MANY, 10 * MANY:
            for route, name in ("mail.paused", ""), ("mail.send", ""), ("django.run", "a.b"), ("django.run", "a.c"):
                queue = queue_for(route, 0)
                with journal.transaction() as tx:
                    tx.executemany(sql, [(str(uuid4()), name, queue.server, queue.key) for _ in range(count)])
            steps = []
            database.raw.set_progress_handler(partial(steps.append, 0), 10)
            assert oldest_waits_s(table).keys() == {"mail", "django"}
            costs.append(len(steps))
    assert 0 < costs[1] < 1.1 * costs[0]


def test_cost_does_not_grow_with_the_number_of_queues() -> None:
    """Each priority of each route is a queue."""
    database, counts = MemoryDatabase(), []
    columns = "id, server, queue, namespace, state, due_at, enqueued_at, payload_form, metadata, payload"
    sql = f"INSERT INTO palm_tasks ({columns}) VALUES (?, 'mail', ?, 'palm', 'ready', 1, 1, '', '', '')"
    with closing(PooledJournal(database)) as journal:
        for route in "mail.send", "mail.forward":
            with journal.transaction() as tx:
                tx.executemany(sql, [(str(uuid4()), queue_for(route, priority).key) for priority in range(MANY)])
            statements = []
            database.raw.set_trace_callback(statements.append)
            assert oldest_waits_s(TaskTable(journal, "palm")).keys() == {"mail"}
            counts.append(len(statements))
    assert 0 < counts[1] <= counts[0]

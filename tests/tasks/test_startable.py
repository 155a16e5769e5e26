"""While a server has no dispatcher, the tasks that one would start count as waiting."""

from __future__ import annotations

import time
from contextlib import closing
from itertools import count
from pathlib import Path

import psycopg
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from palm import Client, RegisteredServer
from palm.journal.urls import open_journal
from palm.tasks import counts
from palm.tasks.counts import Backlog
from palm.tasks.table import TaskTable
from palm.testing import simulate
from tests.tasks.steps import on_table

TASKS = st.tuples(
    st.sampled_from(["a.run", "b.run"]),
    st.sampled_from([None, "k", "k", "j"]),
    st.sampled_from([None, None, 3600]),
    st.lists(st.integers(0, 5), max_size=2),
    st.booleans(),
)
"""A task's route, key, delay and parents, and whether it is done."""


@pytest.fixture
def without_catching_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """Count as a gateway does that may not write, and so cannot unblock the tasks first."""
    monkeypatch.setattr("palm.tasks.counts.CATCH_UP_TIMEOUT_S", 0)


@pytest.mark.parametrize("dialect", ["sqlite", "postgresql"])
@pytest.mark.usefixtures("without_catching_up")
@pytest.mark.model
def test_counts_are_those_after_unblocking(dialect: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    url = f"{tmp_path}/journal.db" if dialect == "sqlite" else request.getfixturevalue("postgres_url")
    names = count()

    @settings(max_examples=12, suppress_health_check=list(HealthCheck))
    @given(st.lists(TASKS, min_size=1, max_size=6))
    @example([("a.run", "k", None, [], False), ("b.run", "k", None, [], False)])
    @example([("a.run", None, None, [], True), ("b.run", None, None, [0], False), ("b.run", "k", None, [1], False)])
    def check(tasks: list[tuple]) -> None:
        table = TaskTable(journal, f"n{next(names)}")
        with closing(Client(journal=url, namespace=table.namespace)) as client:
            for id, (route, key, delay, parents, _) in enumerate(tasks):
                after = [parent % id for parent in parents if id]
                client.enqueue(route, id=id, key=key, delay=delay, after=after, connection=connection)
        with journal.transaction() as tx:
            tx.executemany(
                "UPDATE palm_tasks SET state = 'done', finished_at = 1, due_at = ? WHERE namespace = ? AND id = ?",
                [(time.time() + 3600, table.namespace, str(id)) for id, task in enumerate(tasks) if task[-1]],
            )
            rows = tx.execute("SELECT number FROM palm_tasks WHERE namespace = ?", [table.namespace])
        with journal.transaction(read_only=True) as tx:  # as for a role that may not write
            counted = counts._count(table, tx, "server", "TRUE")
        before = [Backlog(server, **found) for (server,), found in sorted(counted.items())]
        table.settle([number for (number,) in rows])
        with journal.transaction() as tx:  # with a dispatcher, only unblocked tasks count
            tx.executemany(
                "INSERT INTO palm_dispatchers (id, namespace, server, seen_at) VALUES (?, ?, ?, ?)",
                [(table.namespace + one.server, table.namespace, one.server, time.time() + 3600) for one in before],
            )
        assert [one.counts for one in before] == [one.counts for one in counts.backlogs(table)]

    # On the application's connection, `after` is not even looked up.
    connection = None if dialect == "sqlite" else psycopg.connect(url, autocommit=True)
    with closing(open_journal(url)) as journal, closing(connection or journal):
        check()


@pytest.mark.parametrize(("limit", "waiting"), [(1, 0), (2, 1)])
@pytest.mark.usefixtures("without_catching_up")
def test_task_counts_if_its_key_has_a_spare_slot(limit: int, waiting: int, postgres_url: str) -> None:
    with closing(Client(journal=postgres_url)) as client, closing(open_journal(postgres_url)) as journal:
        for route in "a.run", "b.run":
            client.enqueue(route, key="k", limit=limit)
        with journal.transaction() as tx:
            tx.execute("UPDATE palm_tasks SET is_blocked = 0, state = 'running', started_at = 1 WHERE server = 'a'")
            tx.execute("INSERT INTO palm_dispatchers (id, namespace, server, seen_at) VALUES ('a', 'palm', 'a', 1e12)")
        assert [one.waiting for one in counts.backlogs(TaskTable(journal, "palm"))] == [0, waiting]


@pytest.mark.usefixtures("without_catching_up")
def test_django_task_counts_under_its_name(tmp_path: Path) -> None:
    with closing(Client(journal=f"{tmp_path}/j.db")) as client, closing(open_journal(f"{tmp_path}/j.db")) as journal:
        client.enqueue_many("django.run", [1, 2], key="k")
        with journal.transaction() as tx:
            tx.execute("UPDATE palm_tasks SET name = 'shop.send'")
        [(name, backlog)] = counts.backlogs_by_name(TaskTable(journal, "palm"))
    assert (name, backlog.waiting, backlog.delayed) == ("shop.send", 1, 1)


class Steps(RegisteredServer):
    def hold(self, seconds: float) -> None:
        time.sleep(seconds)


def test_counts_follow_limits_deadlines_and_dead_workers_without_a_dispatcher() -> None:
    with simulate(Steps, name="steps", seed=1) as sim:
        client = sim.client()
        client.enqueue("steps.hold", 600)
        sim.run(5)
        sim.crash("steps[0]")
        client.enqueue_many("steps.hold", [1] * 5, key="tenant", limit=3)
        client.enqueue("steps.hold", 1, key="other", expires=1)
        client.enqueue("steps.hold", 1, key="other")
        sim.run(31)
        assert on_table(client, counts.backlogs) == [Backlog("steps", waiting=1 + 3 + 1, delayed=2, failed=1)]

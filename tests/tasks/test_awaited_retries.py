"""The tasks that await a retry, as the journal, `palm tasks`, the metrics and the dashboard report them."""

from __future__ import annotations

import json
import random
import time
from contextlib import closing
from functools import partial
from uuid import uuid4

import pytest

import palm
from palm.cli.main import main
from palm.errors import HandlerFailed
from palm.gateway.journal_watch import JournalView
from palm.gateway.live import snapshot
from palm.gateway.metrics import exposition
from palm.gateway.redaction import redact
from palm.journal.pool import PooledJournal
from palm.journal.urls import open_journal
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import Observation
from palm.tasks import counts
from palm.tasks.awaited_retries import awaited_retries
from palm.tasks.records import encode_try
from palm.tasks.requests import NewTask, request_for
from palm.tasks.table import TaskTable
from palm.testing import simulate
from tests.tasks.steps import on_table
from tests.tasks.table_dispatcher import MemoryDatabase


class Crm(palm.RegisteredServer):
    @palm.function(retries=5)
    def sync(self, script: str) -> None:
        """Run the script's next step. The wait after its last step is long."""
        steps, done = script.split(), self.message.progress or 0
        self.message.set_progress(done + 1)
        delay = 0.01 if done + 1 < len(steps) else 3600
        if steps[done] == "snooze":
            raise palm.Snooze(delay)
        if steps[done] == "fail":
            raise palm.Retry(f"error of {self.message.id}.{done}", delay=delay)

    def echo(self, script: str) -> str:
        return script


def read(table: TaskTable) -> list:
    return awaited_retries(table, counts.backlogs(table))


def add(table: TaskTable, count: int, *, delay: float, failed_tries: int = 0) -> None:
    ids = table.add(request_for("crm.sync", delay=delay), [NewTask(str(uuid4()), "-", b"") for _ in range(count)])
    if failed_tries:
        history = encode_try(time.time(), "", HandlerFailed(kind="KeyError", text="'secret'"), None) * failed_tries
        with table.journal.transaction() as tx:
            sql = "UPDATE palm_tasks SET started_at = enqueued_at, failed_tries = ?, history = ? WHERE id = ?"
            tx.executemany(sql, [(failed_tries, history, id) for id in ids])


@pytest.mark.model
@pytest.mark.parametrize("seed", range(3))
def test_report_follows_the_outcomes_of_tasks_and_survives_a_restart(seed: int) -> None:
    rng = random.Random(seed)
    scripts = ["ok", "fail", "fail fail", "fail ok", "snooze", "fail fail snooze", "snooze fail"] * 4
    rng.shuffle(scripts)
    waiting, has_repeated, last_error = 0, False, ""
    with simulate(Crm, name="crm", seed=seed) as sim:
        client = sim.client()
        client.enqueue("crm.sync", "ok", delay=9000)
        for number, script in enumerate(scripts):
            client.enqueue(rng.choice(["crm.sync", ["crm.echo", "crm.sync"]]), script, id=str(number))
            client.enqueue("crm.echo", "the success of another function", delay=0.7)
            sim.run(1)
            if script.endswith("fail"):
                waiting, last_error = waiting + 1, f"Retry: error of {number}.{script.count(' ')}"
            has_repeated = script == "fail fail" or (has_repeated and not script.endswith("ok"))
            expected = [("crm.sync", waiting, last_error, has_repeated or waiting >= 10)] if waiting else []
            report = on_table(client, read)
            assert [(one.function, one.tasks, one.error, one.is_problem) for one in report] == expected
        sim.restart("crm[0]")
        sim.run(10)
        assert on_table(client, read) == report


def test_command_metric_and_dashboard_show_delayed_and_due_retries(postgres_url: str, capsys) -> None:
    with closing(open_journal(postgres_url)) as journal:
        table = TaskTable(journal, "palm")
        add(table, 2, delay=3600, failed_tries=2)
        add(table, 1, delay=0, failed_tries=1)
        add(table, 4, delay=60)
        view = JournalView(counts.backlogs(table), retries=read(table))
    assert main(["tasks", "--journal", postgres_url]) == 0
    out, err = capsys.readouterr()
    assert [line.split()[9] for line in out.splitlines()] == ["retrying", "3"] and "KeyError: 'secret'" in err
    observation, totals = Observation([], {}), ClusterTotals()
    totals.record(observation, 0)
    assert 'palm_tasks_retrying{server="crm"} 3' in exposition(observation, totals, view)
    page = snapshot(observation, totals, journal=view)
    causes = {problem["title"]: problem["cause"] for problem in page["problems"]}
    assert "secret" in causes["3 tasks of crm.sync await a retry"] and "secret" not in json.dumps(redact(page))


def test_cost_does_not_grow_with_the_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    """The retries are the first task, the last and the newest. The cost is counted in steps of SQLite."""
    monkeypatch.setattr("palm.tasks.awaited_retries.MAX_READ_TASKS", 20)
    costs = []
    for count in 50, 500:
        database, steps = MemoryDatabase(), []
        with closing(PooledJournal(database)) as journal:
            table = TaskTable(journal, "palm")
            add(table, count, delay=9000)
            with journal.transaction() as tx:
                tx.execute("UPDATE palm_tasks SET state = 'done', started_at = 1, finished_at = 1")
            for delay in 1000, 5000:
                add(table, 1, delay=delay, failed_tries=2)
            for delay in 0, 2000, 4000:
                add(table, count, delay=delay)
            add(table, 1, delay=3000, failed_tries=2)
            add(TaskTable(journal, "other"), 1, delay=3000, failed_tries=2)
            backlogs = counts.backlogs(table)
            database.raw.set_progress_handler(partial(steps.append, 0), 10)
            [retries] = awaited_retries(table, backlogs)
            costs.append(len(steps))
        assert retries.summary == "3 or more tasks of crm.sync await a retry" and retries.is_problem
    assert 0 < costs[1] < 1.1 * costs[0]

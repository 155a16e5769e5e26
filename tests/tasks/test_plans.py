"""No statement of tasks reads a backlog because PostgreSQL has analysed the table while it was empty.

A real worker and a client use every feature, and PostgreSQL explains each statement that they run.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import psycopg
import pytest

import palm
from palm.journal.urls import open_journal
from palm.tasks import counts, explanations
from palm.tasks.awaited_retries import awaited_retries
from palm.tasks.django_candidates import Candidates
from palm.tasks.run_now import run_retries_now
from palm.tasks.table import TaskTable
from palm.tasks.transaction import TaskTransaction
from palm.tasks.waits import oldest_waits_s
from tests.support.cluster import cluster, wait_until
from tests.tasks import plans
from tests.tasks.table_dispatcher import TableDispatcher
from tests.tasks.test_django_tasks import enqueue as enqueue_django_tasks

WORKER = """
import asyncio, sys
from pathlib import Path
import palm
from palm.journal import pipeline, replication
from palm.tasks.dispatch import key_rates

sys.path.append({root!r})
from tests.tasks import plans

replication.CancelledWait.on_notice = plans.recorder(Path({log!r}))
pipeline.PREPARE_AFTER_USES = 0
key_rates.LOOKAHEAD_TASKS = 0  # as if a backlog filled it

class Work(palm.RegisteredServer):
    def plain(self, number: int) -> int:
        self.message.set_progress(number)
        return number

    def fail(self, number: int) -> int:
        raise ValueError

    @palm.function(retries=1, backoff=3600, max_backoff=3600)
    def retry(self, number: int) -> int:
        return 1 // (self.message.tries - 1)

    def snooze(self, number: int) -> int:
        if self.message.progress is None:
            self.message.set_progress(1)
            raise palm.Snooze(0.01)
        return self.enqueue("work.plain", 0, id=f"{{self.message.id}}/step").state == "done"

    @palm.function(limit=1, key_rate="20/s")
    def limited(self, number: int) -> int:
        return number

    async def hold(self, number: int) -> None:
        await asyncio.sleep(3600)
"""

GO_THROUGH_THE_TABLE = "GROUP BY server", "GROUP BY 1", "REPLACE(queue, $"
"""Parts of the statements that count all tasks, or go through them once for a filter of `palm tasks`."""

FILL = (
    "INSERT INTO palm_tasks (namespace, id, server, queue, state, enqueued_at, payload_form, metadata, payload) "
    "SELECT 'other', n, 'work', 'any', 'ready', 0, '', '', '' FROM generate_series(1, 3000) AS n; "
    "INSERT INTO palm_task_parents SELECT number, 0 FROM palm_tasks; "
    "INSERT INTO palm_task_dependencies SELECT number, 0, '' FROM palm_tasks; "
    "INSERT INTO palm_key_rates SELECT 'other', '', id, 0, 0 FROM palm_tasks"
)


def run_tasks(client: palm.Client) -> None:
    client.enqueue_many("work.plain", [1, 2], ids=["a", "b"], keep=0.01)
    tasks = [client.enqueue("work.plain", 1, id="c"), *client.enqueue_many("work.plain", range(9))]
    tasks += [client.enqueue(["work.plain", "work.plain"], 1, unique="u", id="d", delay=0.01) for _ in range(2)]
    for options in {"key": "one"}, {"key": "several", "limit": 2}, {"key": "any", "limit": 2, "ordered": False}:
        for route in "work.plain", "work.snooze", "work.limited":
            tasks += client.enqueue_many(route, range(3), **options)
        tasks.append(client.enqueue("work.plain", 1, after=tasks[-2:], delay=0.5, **options))
    failing = client.enqueue("work.fail", 1, delay=0.2, key="one")
    dependent = client.enqueue("work.plain", 1, after=failing)
    tasks += [client.enqueue("work.plain", 1, after=failing, when=when) for when in ("failed", "ended")]
    for task in tasks:
        task.result(timeout=60)
    pytest.raises(palm.DependencyFailed, dependent.result, timeout=60)
    pytest.raises(palm.DeadlineExpired, client.enqueue("nobody.plain", 1, expires=0.1).result, timeout=60)
    pytest.raises(palm.BadRequest, failing.replay)
    failing.replay(safe=False)


def operate(client: palm.Client, table: TaskTable) -> None:
    retried = client.enqueue("work.retry", 1, key="any", ordered=False)
    held = client.enqueue_many("work.hold", range(3), key="held", limit=2)
    blocked = client.enqueue("work.plain", 1, after=held, when="ended"), client.enqueue("nobody.plain", 1, key="none")
    wait_until(lambda: bool(retried.info().tries) and held[1].state == "running", 60, lambda: "they do not start")
    for task in retried, held[2], *blocked:
        explanations.explain(table, task.info())
    backlogs = counts.backlogs(table)
    for backlog in backlogs:
        explanations.explain_backlog(table, backlog)
    assert awaited_retries(table, backlogs) and explanations.holders(table) and oldest_waits_s(table) is not None
    assert counts.faults(table) and counts.error_groups(table)
    counts.servers_with_only_dependents(table, ["work"])
    assert client.tasks() and client.tasks("waiting", server="work") and client.tasks(key="held")
    assert run_retries_now(table, "work", "retry", None) == 1 and retried.result(timeout=60)
    table.pause("work.plain")
    table.resume()
    assert held[0].cancel()
    held[0].replay(safe=False)
    table.replay_failed(safe=False)
    table.delete(held[2].id)
    table.delete_failed()
    table.cancel_all(key="none")
    table.cancel_all(server="nobody")


def take_over(journal) -> None:
    successor = TableDispatcher(journal, "palm", "work", "successor")
    with successor.transaction() as tx:
        tx.execute("DELETE FROM palm_dispatchers WHERE id <> 'successor'")
        assert successor.claims.take_over(tx)
        successor.claims.recall(tx, "nobody")


def claim_django_tasks(client: palm.Client, journal) -> None:
    enqueue_django_tasks(client, ["shop.a", "shop.b"])
    dispatcher = TableDispatcher(journal, "palm", "django", "django")
    dispatcher.work()
    for by_turn in False, True:
        with dispatcher.transaction() as tx:
            candidates = Candidates(tx, "django", *dispatcher.lanes.pending, {"shop.a": 0, "shop.b": 0})
            if by_turn:
                tx.run(candidates.order_by_turn(0.0, 2))
            tx.run(candidates.lock_next(2, {}))


@pytest.mark.parametrize("has_grown", [False, True], ids=["plans of the empty table", "plans of the grown table"])
def test_no_statement_reads_a_backlog(postgres_url: str, tmp_path: Path, monkeypatch, has_grown: bool) -> None:
    """Without `has_grown`, a statement gets the plan that PostgreSQL would keep. With it, the statistics say that the
    table's pages have no rows, as after a backlog was deleted, so all plans seem equally cheap.
    """
    logs, script = (tmp_path / "client", tmp_path / "worker"), tmp_path / "work.py"
    script.write_text(WORKER.format(root=str(Path(__file__).parents[2]), log=str(logs[1])))
    with closing(open_journal(postgres_url)) as journal, journal.transaction() as tx:
        tx.execute("SELECT 1")
    with psycopg.connect(postgres_url, autocommit=True) as admin:
        if has_grown:
            admin.execute(f"{FILL}; DELETE FROM palm_tasks; DELETE FROM palm_key_rates")
        admin.execute("ANALYZE")
        admin.execute(
            FILL if has_grown else f"ALTER DATABASE {admin.info.dbname} SET plan_cache_mode = force_generic_plan"
        )
        plans.explain_everything(admin)
        monkeypatch.setattr("palm.journal.replication.CancelledWait.on_notice", plans.recorder(logs[0]))
        monkeypatch.setattr("palm.journal.pipeline.PREPARE_AFTER_USES", 0)
        if not has_grown:  # what is planned each time may well read all of a small table
            unexplained = "SET LOCAL auto_explain.log_min_duration = -1"
            monkeypatch.setattr("palm.journal.postgres._PLAN_AFRESH", unexplained)
            monkeypatch.setattr(TaskTransaction, "plan_afresh", lambda tx: tx.raw.defer(unexplained))
        with palm.Client(journal=postgres_url, timeout=60) as client, closing(open_journal(postgres_url)) as journal:
            with cluster() as machine:
                client.every("0 0 1 1 *", "work.plain", 1, name="yearly", overlap=False)
                machine.serve("--journal", postgres_url, script=str(script))
                run_tasks(client)
                operate(client, TaskTable(journal, "palm"))
            take_over(journal)
            claim_django_tasks(client, journal)
        scans = plans.Plans(admin, *logs).scans
    slow = {sql: sorted(reasons) for sql, reasons in scans.items() if reasons}
    slow = {sql: slow[sql] for sql in slow if not any(part in sql for part in GO_THROUGH_THE_TABLE)}
    assert not slow and len(scans) > 100

"""Every interface lists and repairs the tasks of one key, at a cost that does not grow with the journal."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from uuid import UUID

import pytest

from palm.cli.main import main
from palm.errors import BadRequest
from palm.journal.pool import PooledJournal
from palm.ports.journal import Transaction
from palm.tasks.counts import error_groups
from palm.tasks.requests import NewTask, request_for
from palm.tasks.run_now import run_retries_now
from palm.tasks.table import TaskTable
from palm.testing import Simulation
from tests.tasks.table_dispatcher import MemoryDatabase
from tests.tasks.test_incidents import ids, raised, table
from tests.tasks.test_repairs import add, run

__all__ = ["table"]  # a fixture

FINISH = "finished_at = 1, due_at = 1e11, is_watched = 0, needs_check = 0"
CHANGES = {
    "blocked": "state = 'scheduled', is_blocked = 1",
    "ready": "state = 'ready', is_blocked = 0, due_at = 1",
    "retrying": "state = 'scheduled', is_blocked = 0, due_at = 1e11, failed_tries = 1",
    "unordered": "state = 'scheduled', is_blocked = -1, due_at = 1e11, failed_tries = 1",
    "running": "state = 'running', is_blocked = 0",
    "done": f"state = 'done', {FINISH}",
}


def add_in_state(table: TaskTable, id: str, kind: str, route: str, key: str | None) -> None:
    add(table, id, route, key=key)
    [number] = table.look_up(id, "number")
    if kind == "cancelled":
        table.cancel(id)
        return
    with table.transaction() as tx:
        if kind == "failed":
            tx.fail({number: raised("down")})
        else:
            tx.execute(f"UPDATE palm_tasks SET {CHANGES[kind]} WHERE number = ?", [number])


@pytest.mark.model
def test_key_selects_the_same_tasks_in_every_command(table: TaskTable, capsys) -> None:
    rng, kinds = random.Random(0), {}
    add(TaskTable(table.journal, "other"), "other namespace", key="acme")
    for key in "acme", "acme corp", None:
        for kind in [*CHANGES, "failed", "cancelled"] * 2:
            kinds[f"{len(kinds)}"] = key, kind
    for id in rng.sample(list(kinds), len(kinds)):
        add_in_state(table, id, kinds[id][1], rng.choice(["mail.send", "mail.render", "bank.pay"]), kinds[id][0])

    def of_acme(*wanted: str) -> set[str]:
        return {id for id, (key, kind) in kinds.items() if key == "acme" and kind in wanted}

    for state in "", "--state waiting", "--state running", "--state done", "--state failed":
        for other in "", "--server mail", "--function mail.send", "--since 1h":
            expected = [task for task in run(capsys, f"ls {state} {other}") if task["key"] == "acme"]
            assert run(capsys, f"ls {state} {other} --key acme") == expected
            assert run(capsys, f"ls {state} {other} --key acme --limit 2") == expected[:2]
    others = [info.as_dict() for info in table.latest() if info.key != "acme"]
    assert sum(group["tasks"] for group in run(capsys, "errors --key acme")) == 2
    retrying = {info.id for info in table.latest(key="acme") if (info.due_at or 0) > time.time()}
    assert run(capsys, "run-now --all --key acme") == {"made_due": len(retrying)} and retrying >= of_acme("retrying")
    assert run(capsys, "cancel --all --key acme") == {"cancelled": 10, "left": 0}
    assert run(capsys, "replay --all --key acme")["replayed"] == 2
    assert {info.id for info in table.latest("waiting", key="acme")} == of_acme("failed")
    add_in_state(table, "deleted", "failed", "mail.send", "acme")
    assert run(capsys, "delete --failed --key acme") == {"deleted": 1} and ids(table) == set(kinds)
    assert [info.as_dict() for info in table.latest() if info.key != "acme"] == others


@pytest.mark.parametrize(
    "command", ["cancel --all", "replay --all", "run-now --all", "delete --failed", "cancel", "replay", "delete"]
)
def test_empty_key_or_key_beside_ids_changes_nothing(table: TaskTable, command: str) -> None:
    for kind in "failed", "retrying":
        add_in_state(table, kind, kind, "mail.send", "acme")
    before = table.latest()
    words = ["--key", ""] if "--" in command else ["failed", "retrying", "--key", "other"]
    with suppress(SystemExit):
        assert main(["tasks", *command.split(), *words]) != 0
    assert [info.as_dict() for info in table.latest()] == [info.as_dict() for info in before]


@pytest.mark.parametrize("key", ["acme", 0, UUID(int=7)])
def test_clients_list_by_the_key_that_enqueue_took(sim: Simulation, key) -> None:
    client = sim.client()
    done = client.enqueue("mail.send", {"to": "ann@example.com"}, key=key)
    done.result()
    waiting = client.enqueue("absent.work", key=key)
    client.enqueue("absent.work", key="other")
    assert [info.id for info in client.tasks(key=key)] == [waiting.id, done.id]
    assert [info.id for info in sim.complete(sim.async_client().tasks("done", key=key))] == [done.id]
    with pytest.raises(BadRequest, match="the key ''"):
        client.tasks(key="")


ROWS_READ = "SELECT CAST(SUM(pg_stat_get_xact_tuples_returned(oid)) AS INT) FROM pg_class WHERE relname ~ '^palm_task'"
OPERATIONS = [
    *(
        partial(TaskTable.latest, state=state, server=server, limit=5, key=key)
        for state in (None, "waiting", "running", "done", "failed")
        for server in (None, "mail")
        for key in ("small", "large")
    ),
    partial(error_groups, key="small"),
    partial(run_retries_now, server="mail", function="", incident=None, key="small"),
    partial(TaskTable.failed_numbers, key="small"),
    partial(TaskTable.cancel_all, state="running", key="absent"),
]


def fill(table: TaskTable, count: int) -> None:
    """The tasks of the key "small" are the oldest, so a backward scan would pass all the others."""
    for kind in "failed", "done", "retrying":
        add_in_state(table, kind, kind, "mail.send", "small")
    for key in "large", "newer":
        for batch in "done", "blocked":
            table.add(request_for("mail.send", key=key), [NewTask("", "-", batch.encode())] * count)
    with table.journal.transaction() as tx:
        tx.execute(f"UPDATE palm_tasks SET {CHANGES['done']} WHERE payload = ?", [b"done"])


def test_cost_on_sqlite_does_not_grow_with_the_journal() -> None:
    costs = []
    for count in 20, 500:
        database, steps = MemoryDatabase(), []
        with closing(PooledJournal(database)) as journal:
            fill(table := TaskTable(journal, "palm"), count)
            database.raw.set_progress_handler(partial(steps.append, 0), 10)
            for operation in OPERATIONS:
                operation(table)
            costs.append(len(steps))
    assert 0 < costs[1] < 1.1 * costs[0]


@pytest.mark.parametrize("table", ["postgresql"], indirect=True)
@pytest.mark.parametrize("analysed", ["never", "while empty", "when full"])
@pytest.mark.usefixtures("concurrent_writer")
def test_postgresql_reads_only_the_rows_that_it_lists(table: TaskTable, analysed: str, monkeypatch) -> None:
    def analyse(moment: str) -> None:
        with table.journal.transaction() as tx:
            tx.execute("ANALYZE palm_tasks" if moment == analysed else "SELECT 1")

    analyse("while empty")
    fill(table, 4_000)
    analyse("when full")
    transaction, counts = table.journal.transaction, []

    @contextmanager
    def counting(**options) -> Iterator[Transaction]:
        with transaction(**options) as tx:
            [(before,)] = tx.execute(ROWS_READ)
            yield tx
            counts.append(tx.execute(ROWS_READ)[0][0] - before)

    monkeypatch.setattr(table.journal, "transaction", counting)
    for operation in OPERATIONS * 2:
        counts.clear()
        operation(table)
        assert counts and sum(counts) < 200, operation

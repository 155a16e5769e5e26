"""`palm tasks replay`, `cancel --all`, `delete --failed` and `run-now`. See also `test_model_of_repairs`."""

from __future__ import annotations

import json
import shlex
import time
from contextlib import closing
from functools import partial

import pytest

import palm
from palm.cli.main import main
from palm.errors import FateUnknown, HandlerFailed, PalmError, with_definite
from palm.journal.pool import PooledJournal
from palm.tasks import counts
from palm.tasks.insertion import Insertion
from palm.tasks.records import encode_try
from palm.tasks.requests import NewTask, request_for
from palm.tasks.run_now import run_retries_now
from palm.tasks.table import TaskTable
from palm.testing import simulate
from tests.tasks.operators import commands_in, palm_tasks
from tests.tasks.steps import on_table
from tests.tasks.table_dispatcher import MemoryDatabase
from tests.tasks.test_incidents import add_failed, ids, raised, table
from tests.tasks.test_model_of_repairs import EFFECTS, FAULTS, Steps

__all__ = ["table"]  # a fixture


@pytest.fixture(autouse=True)
def nothing_is_broken() -> None:
    EFFECTS.clear()
    FAULTS.clear()


def run(capsys, line: str, exit_code: int = 0) -> dict:
    assert main(["tasks", *line.split(), "--json"]) == exit_code
    return json.loads(capsys.readouterr().out)


def add(table: TaskTable, id: str, route: str | list[str] = "shop.ship", **options) -> None:
    table.add(request_for(route, **options), [NewTask(id, "-", b"")])


def add_in_own_transaction(table: TaskTable, id: str, **options) -> None:
    """Only insert the task, so that its `after` waits for a dispatcher to record it."""
    request = request_for("shop.refund", **options)
    with table.journal.transaction() as tx:
        Insertion(table.journal.dialect, table.namespace, request, [NewTask(id, "-", b"")]).run(tx)


def add_retry(table: TaskTable, id: str, route: str | list[str], error: PalmError, ago_s: float = 0) -> None:
    add(table, id, route, delay=3600)
    history = encode_try(0, "", raised("an earlier error"), None) + encode_try(time.time() - ago_s, "", error, None)
    with table.journal.transaction() as tx:
        sql = "UPDATE palm_tasks SET started_at = 1, not_before = NULL, failed_tries = 2, history = ? WHERE id = ?"
        tx.execute(sql, [history, id])


@pytest.mark.parametrize(("options", "stored"), [("", (None, 0)), ("--key-rate 90/min --no-ordered", (1.5, 1))])
def test_enqueue_stores_the_options_of_a_key(table: TaskTable, options: str, stored: tuple, capsys) -> None:
    id = run(capsys, f"enqueue mail.send --key acme {options}")["id"]
    assert tuple(table.look_up(id, "key_rate, is_unordered")) == stored


def test_safe_replay_says_which_tasks_need_a_decision_and_why(table: TaskTable, capsys) -> None:
    for id in "plain", "refunded", "just refunded", "cleaned up", "not refunded":
        add_failed(table, id, "shop.charge", raised("down"))
    add_failed(table, "lost", "shop.pay", FateUnknown("its process stopped"))
    add(table, "refund", after="refunded", when="failed")
    add(table, "clean up", after="cleaned up", when="ended")
    add(table, "cancelled refund", after="not refunded", when="failed")
    table.cancel("cancelled refund")
    add(table, "receipt", "mail.send", after="plain")
    add(table, "total", "mail.send", after=["plain", "lost"])
    add_in_own_transaction(table, "new refund", after="just refunded", when="failed")
    outcome = run(capsys, "replay --all --server shop")
    assert (outcome["replayed"], outcome["with_failed_parent"]) == (4, 1)
    assert list(outcome["unsafe"]) == ["refunded", "just refunded", "lost"]
    assert "'refund'" in outcome["unsafe"]["refunded"] and "at_most_once" in outcome["unsafe"]["lost"]
    assert ids(table, "failed") == {*outcome["unsafe"], "total", "cancelled refund"}
    assert main(["tasks", "replay", "--safe", "lost", "refunded"]) == 1
    assert commands_in(capsys.readouterr().err) == ["replay --no-safe refunded", "replay --no-safe lost"]
    assert run(capsys, "replay plain", 1)["replayed"] == 0
    assert run(capsys, "replay --no-safe lost refunded")["replayed"] == 3


def test_step_stays_compensated_once_its_compensation_is_gone(table: TaskTable, capsys) -> None:
    for when in "failed", "ended":
        add_failed(table, when, "shop.charge", raised("down"))
        add(table, f"{when}/ship", after=when)
        add(table, "follower", after=f"{when}/ship", when=when)
        table.delete("follower")
    outcome = run(capsys, "replay --all")
    assert outcome["replayed"] == 2 and "has since been deleted" in outcome["unsafe"]["failed"]
    assert ids(table, "failed") == {"failed", "failed/ship"}


def test_forcing_command_works_in_another_shell(table: TaskTable, capsys, monkeypatch) -> None:
    id, url, table.namespace = "-it's $7", table.journal.url, "staging"
    add_failed(table, id, "shop.pay", FateUnknown("its process stopped"))
    monkeypatch.delenv("PALM_JOURNAL")
    assert main(["tasks", "replay", "--all", "--journal", url, "--namespace", "staging"]) == 0
    [command] = commands_in(capsys.readouterr().err)
    with palm.Client(journal=url, namespace="staging") as client, pytest.raises(palm.BadRequest) as refusal:
        client.task(id).replay()
    assert commands_in(str(refusal.value)) == [command]
    assert main(["tasks", *shlex.split(command)]) == 0 and table.info(id).state == "waiting"


def test_replay_of_a_dependent_names_its_failed_parent_and_runs_with_it(table: TaskTable, capsys) -> None:
    add(table, "charge")
    add(table, "ship", after="charge")
    add(table, "review", after="charge", delay=3600)
    table.cancel("ship")
    table.cancel("charge")
    assert main(["tasks", "replay", "ship"]) == 0
    assert commands_in(told := capsys.readouterr().err) == ["replay charge"] and "0 replayed" in told
    assert run(capsys, "replay charge")["replayed"] == 3 and not ids(table, "failed")
    assert table.look_up("review", "not_before")[0] > time.time()


def test_function_selects_the_stage_at_which_a_task_is(table: TaskTable, capsys) -> None:
    route = ["docs.save", "docs.notify"]
    add_failed(table, "saved", route, HandlerFailed(kind="OSError", text="down", server="docs", function="notify"))
    for id in "done", "waiting", "unsaved":
        add(table, id, route)
    for id in "abc":
        add_failed(table, id, route, raised("down"))
    with table.journal.transaction() as tx:
        tx.execute("UPDATE palm_tasks SET resume_stage = 1 WHERE id = 'waiting'")
        tx.execute("UPDATE palm_tasks SET state = 'done', finished_at = 1, due_at = 1e12 WHERE id = 'done'")
    listed = [(task["id"], task["stage"]) for task in run(capsys, "ls --function notify --limit 3")]
    assert listed == [("waiting", "docs.notify"), ("done", None), ("saved", "docs.notify")]
    assert [(group["stage"], group["tasks"]) for group in run(capsys, "errors")] == [(route[0], 3), (route[1], 1)]
    assert [group["latest"] for group in run(capsys, "errors --function docs.notify")] == ["saved"]
    assert run(capsys, "cancel --all --function docs.notify")["cancelled"] == 1
    assert run(capsys, "replay --all --function docs.save --error down")["replayed"] == 3
    assert run(capsys, "delete --failed --function docs.notify") == {"deleted": 1}
    assert ids(table, "waiting") == {"unsaved", *"abc"}


def test_bulk_cancel_leaves_tasks_with_when_unless_it_names_them(table: TaskTable, capsys) -> None:
    add(table, "step")
    add(table, "undecided", "shop.refund", after="step", when="failed")
    add(table, "dependent", "mail.send", after="undecided")
    add_failed(table, "forced", "shop.ship", raised("down"))
    add(table, "decided", "shop.refund", after="forced", when="failed")
    add(table, "clean up", "shop.clean", after="forced", when="ended")
    table.replay("forced", safe=False)
    with table.journal.transaction() as tx:
        tx.execute("UPDATE palm_tasks SET state = 'done', finished_at = 1, due_at = 1e12 WHERE id = 'forced'")
    add(table, "plain", after="forced")
    add_in_own_transaction(table, "new", after="step", when="failed")
    add_in_own_transaction(table, "new dependent", after="dependent")
    assert run(capsys, "cancel --all --state waiting") == {"cancelled": 2, "left": 6}
    assert ids(table, "failed") == {"step", "plain"}
    assert run(capsys, "cancel --all --function shop.clean") == {"cancelled": 1, "left": 0}


def test_timeout_is_unsafe_unless_its_worker_has_ruled_out_at_most_once(table: TaskTable, capsys) -> None:
    stored = {"once": {"_is_at_most_once": True}, "plain": {"_is_at_most_once": False}, "unknown": {}}
    for id, fields in stored.items():
        error = with_definite(HandlerFailed(kind="TimeoutError", text="ran longer than its timeout"), False)
        vars(error).update(fields)
        add_failed(table, id, "shop.pay", error)
    assert "_is_at_most_once" not in run(capsys, "show once")["error"]
    assert list(run(capsys, "replay --all --safe")["unsafe"]) == ["once", "unknown"]


def test_deletion_keeps_the_parents_of_unfinished_tasks(table: TaskTable, capsys) -> None:
    for id in "a", "b", "c", "unused":
        add_failed(table, id, "shop.charge", raised("down"))
    add(table, "refund", after="a", when="failed")
    add_in_own_transaction(table, "new refund", after="b", when="ended")
    add_in_own_transaction(table, "new receipt", after="c")
    assert run(capsys, "delete --failed") == {"deleted": 1, "kept": 3}
    table.cancel("refund")
    assert main(["tasks", "delete", "--failed"]) == 0
    assert "2 kept" in capsys.readouterr().err and ids(table, "failed") == {"b", "c", "refund"}


def test_deleting_failed_tasks_does_not_make_a_saga_ship_a_refunded_order() -> None:
    FAULTS.update({"7 ship": "error", "7 refund": "hang"})
    with simulate(Steps, name="shop", seed=1) as sim:
        sim.serve(Steps, name="mail")
        client = sim.client()
        order = client.enqueue("shop.place", "7")
        sim.run(3)
        del FAULTS["7 ship"]
        assert on_table(client, TaskTable.delete_failed) == (0, 1)
        order.result()
        assert on_table(client, TaskTable.delete_failed) == (1, 0)
        sim.run(10)
    assert EFFECTS == ["7 charge", "7 refund"]


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ("", {"old", "new", "answer", "other"}),
        ("--server mail --since 1h", {"new", "answer"}),
        ("--function mail.send --no-application-errors", {"old", "new"}),
        ("--error 503", {"old", "other"}),
        ("--error earlier", set()),
    ],
)
def test_run_now_filters_retries_by_their_last_try(table: TaskTable, filters: str, expected: set[str], capsys) -> None:
    add_retry(table, "old", "mail.send", raised("HTTP 503"), ago_s=7200)
    add_retry(table, "new", "mail.send", raised("down"))
    add_retry(table, "answer", "mail.send", raised("busy", is_answer=True))
    add_retry(table, "other", "bank.pay", raised("HTTP 503"))
    add_retry(table, "snoozed", "mail.send", raised("HTTP 503"))
    with table.journal.transaction() as tx:
        tx.execute("UPDATE palm_tasks SET not_before = due_at WHERE id = 'snoozed'")
    add(table, "delayed", "mail.send", delay=3600)
    assert run(capsys, f"run-now --all {filters}") == {"made_due": len(expected)}
    assert {info.id for info in table.latest() if info.due_at <= time.time()} == expected
    assert run(capsys, f"run-now --all {filters}") == {"made_due": 0}


@pytest.mark.parametrize("function", ["mail.send", "send"])
def test_run_now_leaves_a_pipeline_that_retries_another_function(table: TaskTable, function: str, capsys) -> None:
    route = ["mail.render", "mail.send", "mail.archive"]
    for position, stage in enumerate(route):
        add_retry(table, stage, route, raised("down"))
        with table.journal.transaction() as tx:
            tx.execute("UPDATE palm_tasks SET resume_stage = ? WHERE id = ?", [position, stage])
    assert run(capsys, f"run-now --all --server mail --function {function}") == {"made_due": 1}
    assert {info.id for info in table.latest() if info.due_at <= time.time()} == {"mail.send"}


def test_run_now_refuses_unclear_commands_and_finished_tasks(table: TaskTable, capsys) -> None:
    add(table, "delayed", delay=3600)
    add_failed(table, "failed", "shop.ship", raised("down"))
    for rest in "", "delayed --all", "delayed --server shop", "delayed --since 1h", "delayed unknown":
        assert main(["tasks", "run-now", *rest.split()]) == 1
    assert table.info("delayed").due_at > time.time()
    assert run(capsys, "run-now failed delayed", 1) == {"made_due": 1}
    assert table.info("failed").state == "failed"


class Waits(Steps):
    def poll(self, order: str) -> None:
        checkpoint = self.message.progress
        self.message.set_progress(1)
        if checkpoint is None:
            raise palm.Snooze(3600)


def test_run_now_keeps_keys_pauses_and_the_count_of_tries() -> None:
    FAULTS.update({"broken sync": "error", "fixed sync": "error"})
    with simulate(Waits, name="shop", seed=1) as sim:
        client = sim.client()
        broken, fixed = client.enqueue("shop.sync", "broken"), client.enqueue("shop.sync", "fixed", key="k")
        behind, snoozed = client.enqueue("shop.ship", "behind", key="k", delay=3600), client.enqueue("shop.poll", "7")
        sim.run(5)
        del FAULTS["fixed sync"]
        on_table(client, TaskTable.pause, "shop.sync")
        assert "2 made due" in on_table(client, palm_tasks, ["run-now", "--all"])
        assert "2 made due" in on_table(client, palm_tasks, ["run-now", behind.id, snoozed.id])
        sim.run(1)
        assert not EFFECTS and snoozed.state == "done"
        on_table(client, TaskTable.resume)
        sim.run(1)
        assert EFFECTS == ["fixed sync", "behind ship"] and fixed.state == "done"
        assert broken.state == "failed" and len(broken.info().tries) == 2


def add_backlog(table: TaskTable, shape: str, count: int) -> None:
    """Add failed tasks that are compensated by one task, or that need one failed parent, or each the one before."""
    names = [str(number) for number in range(count)]
    add_failed(table, "root", "shop.charge", raised("down"))
    if shape == "chain":
        for parent, id in zip(["root", *names], names, strict=False):
            add(table, id, after=parent)
        return
    table.add(request_for("shop.ship", after="root"), [NewTask(id, "-", b"") for id in names])
    if shape == "compensated":
        add(table, "refund", after=names, when="failed")


REPAIRS = {
    "replay": TaskTable.replay_failed,
    "replay by id": lambda table: table.replay("root", safe=False),
    "cancel": lambda table: table.replay_failed(safe=False) and table.cancel_all(),
    "delete": TaskTable.delete_failed,
    "run-now": lambda table: run_retries_now(table, "shop", "", None),
    "alert": lambda table: counts.servers_with_only_dependents(table, ["shop"]),
}


@pytest.mark.parametrize("shape", ["chain", "fan", "compensated"])
@pytest.mark.parametrize("repair", REPAIRS)
def test_cost_grows_only_with_the_backlog(shape: str, repair: str, monkeypatch, caplog) -> None:
    """The cost is counted in steps of SQLite."""
    caplog.set_level("ERROR", "palm.tasks")
    monkeypatch.setattr("palm.tasks.table.MAX_SWEEP_TASKS", 10)
    costs = []
    for count in 30, 150:
        database, steps = MemoryDatabase(), []
        with closing(PooledJournal(database)) as journal:
            table = TaskTable(journal, "palm")
            add_backlog(table, shape, count)
            database.raw.set_progress_handler(partial(steps.append, 0), 10)
            REPAIRS[repair](table)
            costs.append(len(steps))
    assert 0 < costs[1] < 6 * costs[0]


@pytest.mark.parametrize("option", ["--resume", "--safe"])
def test_tasks_that_resume_share_their_transactions(table: TaskTable, option: str, capsys, monkeypatch) -> None:
    for number in range(20):
        add_failed(table, str(number), "shop.ship", raised("down"))
    opened, transaction = [], TaskTable.transaction
    monkeypatch.setattr(TaskTable, "transaction", lambda self: opened.append(self) or transaction(self))
    assert run(capsys, f"replay --all {option}")["replayed"] == 20 and len(opened) <= 2

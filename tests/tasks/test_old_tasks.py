"""The tasks that old releases have stored are converted, and a dispatcher that is too old is refused."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest

import palm
from palm.cli.main import main
from palm.core.release import RELEASE, old_peer_refusal
from palm.journal import old_tasks
from palm.journal.pool import MAX_OPENING_BATCHES, PooledJournal
from palm.journal.urls import open_journal
from palm.ports.journal import Journal, journal_timeout
from palm.runtime import server_instance
from palm.runtime.instance_setup import describe_instance
from palm.testing import Simulation
from tests.released.trees import COMMITS, PREVIOUS, released, script_of
from tests.support.cluster import cluster, wait_until
from tests.tasks.table_dispatcher import MemoryDatabase, TableDispatcher

__all__ = ["released"]  # a fixture

OLD_CLAIM = "state = 'running', dispatcher = 'old', started_at = 1, attempts = 1"
RUNS: list[str] = []


@pytest.fixture(params=["sqlite", "postgresql"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/journal.db" if request.param == "sqlite" else request.getfixturevalue("postgres_url")


@pytest.fixture
def journal(url: str) -> Iterator[Journal]:
    """A journal whose tables are up to date, and which converts nothing more."""
    with closing(open_journal(url)) as opened:
        run(opened, "SELECT 1")
        yield opened


def run(journal: Journal, sql: str, *values: object) -> list[tuple]:
    with journal.transaction() as tx:
        return list(map(tuple, tx.execute(sql, values)))


def add(journal: Journal, ids: list[str], route: str = "shop.f", payload: bytes = b"", namespace: str = "palm") -> None:
    with journal.transaction() as tx:
        tx.executemany(
            "INSERT INTO palm_tasks (namespace, id, server, queue, state, enqueued_at, payload_form, metadata, "
            "payload) VALUES (?, ?, ?, ?, 'ready', 1, '-', '', ?)",
            [(namespace, id, route.partition(".")[0], json.dumps([0, route]), payload) for id in ids],
        )


def add_dispatcher(journal: Journal, seen_at: float, server: str = "shop", **columns: str) -> None:
    row = {"id": "old", "namespace": "palm", "server": server, "seen_at": seen_at, **columns}
    run(journal, f"INSERT INTO palm_dispatchers ({', '.join(row)}) VALUES ({', '.join('?' * len(row))})", *row.values())


def reopen(url: str) -> None:
    with closing(open_journal(url)) as journal, journal_timeout(20), journal.transaction(read_only=True):
        pass


# -- opening the journal ----------------------------------------------------------------------------------------------


def test_opening_converts_the_old_claims_of_every_namespace_and_no_others(journal: Journal, url: str) -> None:
    changes_and_claims = {
        "running": (OLD_CLAIM, ("old", None)),
        "running again": (f"{OLD_CLAIM}, crashes = 1, holder = 'gone', claim = 7", ("old", None)),
        "holding a key": ("state = 'cancelled', finished_at = 1, key = 'k', key_holder = 'old'", ("old", None)),
        "current": (f"{OLD_CLAIM}, holder = 'old', claim = 7, key = 'l', key_holder = 'old'", ("old", 7)),
        "crashed": ("crashes = 1, claim = 7", (None, 7)),
    }
    add_dispatcher(journal, seen_at=1)
    for namespace in "a", "palm", "z":
        for server in "mail", "shop":
            for name, (changes, _) in changes_and_claims.items():
                add(journal, [id := f"{name}/{server}/{namespace}"], f"{server}.f", namespace=namespace)
                run(journal, f"UPDATE palm_tasks SET {changes} WHERE id = ?", id)
    reopen(url)
    rows = run(journal, "SELECT id, holder, claim FROM palm_tasks")
    assert len(rows) == 30
    for id, *claim in rows:
        assert tuple(claim) == changes_and_claims[id.partition("/")[0]][1], id


def test_opening_leaves_the_claims_of_a_running_dispatcher(journal: Journal, url: str) -> None:
    add(journal, ["task"])
    run(journal, f"UPDATE palm_tasks SET {OLD_CLAIM}, key = 'k', key_holder = 'old'")
    add_dispatcher(journal, seen_at=time.time() + 3600)
    reopen(url)
    assert run(journal, "SELECT holder FROM palm_tasks") == [(None,)]


def test_opening_names_only_djangos_tasks(journal: Journal, url: str) -> None:
    payload = b'{"task": "shop.charge"}'
    for route in "django.run", "django-mail.run", "djangoish.f", "shop.run":
        add(journal, [route], route, payload)
    add(journal, ["broken"], "django.run", b"{")
    run(journal, "UPDATE palm_tasks SET state = 'done', finished_at = 1 WHERE id = 'django-mail.run'")
    reopen(url)
    assert dict(run(journal, "SELECT id, name FROM palm_tasks")) == {
        "django.run": "shop.charge",
        "django-mail.run": "shop.charge",
        "broken": "django.run",
        "djangoish.f": "",
        "shop.run": "",
    }


def test_opening_names_a_bounded_number_and_the_command_names_the_rest(journal: Journal, url: str, monkeypatch) -> None:
    monkeypatch.setattr(old_tasks, "BATCH_TASKS", 2)
    add(journal, list(map(str, range(30))), "django.run", b'{"task": "shop.charge"}')
    run(journal, "UPDATE palm_tasks SET state = 'done', finished_at = 1 WHERE id <> '0'")
    reopen(url)
    named = run(journal, "SELECT id FROM palm_tasks WHERE name <> ''")
    assert len(named) == 2 * MAX_OPENING_BATCHES and ("0",) in named
    assert main(["journal", "migrate", "--journal", url]) == 0
    assert run(journal, "SELECT DISTINCT name FROM palm_tasks") == [("shop.charge",)]


def test_cost_of_opening_does_not_depend_on_the_number_of_tasks() -> None:
    journal = PooledJournal(database := MemoryDatabase())

    def steps_with(more_tasks: range) -> int:
        for route in "shop.f", "django.run", "djangoish.f":
            add(journal, [f"{route} {index}" for index in more_tasks], route)
        run(journal, "UPDATE palm_tasks SET name = 'shop.charge' WHERE server = 'django'")
        steps, changes = [], database.raw.total_changes
        database.raw.set_progress_handler(lambda: steps.append(1), 10)
        old_tasks.upgrade_tasks(journal.transaction, "sqlite")
        database.raw.set_progress_handler(None, 0)
        assert database.raw.total_changes == changes
        return len(steps)

    with closing(journal):
        few = steps_with(range(600))
        assert steps_with(range(600, 6_000)) < 1.1 * few


def test_reader_opens_a_journal_that_it_may_not_convert(postgres_url: str) -> None:
    role = postgres_url.rpartition("/")[2]
    with closing(open_journal(postgres_url)) as journal:
        add(journal, ["task"], "django.run")
        run(journal, f"UPDATE palm_tasks SET {OLD_CLAIM}")
        run(journal, f"CREATE ROLE {role} LOGIN")
        run(journal, f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}")
    read_only = f"{postgres_url}?options=-c%20default_transaction_read_only%3Don"
    for url in postgres_url.replace("//palm@", f"//{role}@"), read_only:
        with palm.Client(journal=url) as client:
            assert [info.state for info in client.tasks()] == ["running"]


def test_locked_old_tasks_do_not_hold_up_the_opening(postgres_url: str) -> None:
    with closing(open_journal(postgres_url)) as journal, psycopg.connect(postgres_url) as frozen:
        add(journal, ["free", "locked"], "django.run")
        run(journal, f"UPDATE palm_tasks SET {OLD_CLAIM}")
        frozen.execute("SELECT FROM palm_tasks WHERE id = 'locked' FOR UPDATE")
        assert main(["journal", "migrate", "--journal", postgres_url]) == 0
        assert run(journal, "SELECT holder, name FROM palm_tasks ORDER BY id") == [("old", "django.run"), (None, "")]


def test_unknown_stages_outlast_a_claim_that_is_undone_or_crashes(journal: Journal) -> None:
    add(journal, ["task"])
    run(journal, "UPDATE palm_tasks SET crashes = 1")
    dispatcher = TableDispatcher(journal, "palm", "shop", "new")
    claims = dispatcher.claims
    for end in claims.undo, claims.undo, claims.abandon, claims.undo:
        claims.serial += 1
        with dispatcher.transaction() as tx:
            tx.run(claims.release_suspect(tx))
            [lane] = tx.run(claims.ready_lanes(tx))
            [claim], _ = tx.run(claims.claim(tx, lane, 0, 1))
            assert claim.has_unknown_stages and tx.run(claims.held(tx)) == {claim.claim_id: True}
            end(tx, [claim.claim_id])


# -- dispatchers ------------------------------------------------------------------------------------------------------


class Shop(palm.RegisteredServer):
    def plain(self, payload: bytes) -> bytes:
        RUNS.append("plain")
        return payload

    @palm.function(at_most_once=True)
    def once(self, payload: bytes) -> bytes:
        RUNS.append("once")
        return payload


@pytest.fixture
def shops() -> Iterator[Simulation]:
    with Simulation(seed=1) as sim:
        for name in "shop", "bank":
            sim.serve(Shop, name=name)
        sim.client().enqueue(["shop.plain", "bank.plain"], b"").result()  # a simulated dispatcher starts on demand
        sim.run(3)
        RUNS.clear()
        yield sim


def beat_for(sim: Simulation, seconds: int) -> None:
    for _ in range(seconds):
        run(sim.journal, "UPDATE palm_dispatchers SET seen_at = ? WHERE id = 'old'", time.time())
        sim.run(1)


def refusals(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "cannot work with PALM" in message]


def test_row_has_the_release_in_a_list_of_failing_functions(shops: Simulation) -> None:
    rows = run(shops.journal, "SELECT failing FROM palm_dispatchers")
    assert [json.loads(failing) for (failing,) in rows] == [[{"release": RELEASE}]] * 2


@pytest.mark.parametrize(
    ("columns", "release"),
    [
        ({}, ""),
        ({"claimable": '{"plain": null}', "failing": "[]"}, ""),
        ({"claimable": '{"plain": null}', "failing": '[{"release": "0.15.0"}]', "machine": "m"}, "0.15.0"),
    ],
)
def test_running_old_dispatcher_is_refused_once_and_gets_no_stage(shops: Simulation, columns, release, caplog) -> None:
    add_dispatcher(shops.journal, time.time(), "mail", **columns)
    beat_for(shops, 5)
    client = shops.client()
    task = client.enqueue(["shop.plain", "bank.plain"], b"x")
    away = client.enqueue(["shop.plain", "mail.plain"], b"x", delay=1, id="away")
    run(shops.journal, "UPDATE palm_tasks SET server = 'mail', first_server = 'shop' WHERE id = ?", away.id)
    beat_for(shops, 40)
    assert task.result() == b"x"
    assert run(shops.journal, "SELECT server FROM palm_tasks WHERE id = 'away'") == [("shop",)]
    assert refusals(caplog) == [old_peer_refusal("the dispatcher old of mail", release)] * 2  # one from each server


@pytest.mark.parametrize("failing", ["[]", '["plain"]', '[{"release": "unknown"}]', '[{"release": "0.16.0"}]'])
def test_row_without_an_old_release_proves_nothing(shops: Simulation, failing: str, caplog) -> None:
    add_dispatcher(shops.journal, time.time(), "mail", claimable="{}", failing=failing, machine="m")
    beat_for(shops, 10)
    assert not refusals(caplog)


def test_dead_row_is_not_refused_and_holds_up_nothing(shops: Simulation, caplog) -> None:
    add_dispatcher(shops.journal, time.time())
    assert shops.client().enqueue("shop.plain", b"x").result(timeout=1) == b"x"
    shops.run(40)
    assert not refusals(caplog) and not run(shops.journal, "SELECT 1 FROM palm_dispatchers WHERE id = 'old'")


@pytest.mark.parametrize("earlier_claim", ["claim = NULL", "claim = 7"])
@pytest.mark.parametrize(
    ("route", "stage", "runs"),
    [
        (["shop.plain"], 0, ["plain"]),
        (["shop.plain", "bank.plain"], 0, ["plain", "plain"]),
        (["shop.once", "bank.plain"], 1, ["plain"]),
        (["shop.once"], 0, None),
        (["shop.plain", "shop.once"], 0, None),
        (["shop.plain", "bank.plain", "bank.once"], 0, None),
        (["shop.plain", "bank.plain", "shop.once"], 1, None),
    ],
)
def test_claim_of_an_old_dispatcher_that_dies_repeats_no_at_most_once_stage(
    shops: Simulation, route: list[str], stage: int, runs: list[str] | None, earlier_claim: str
) -> None:
    """The claim is made after the journal was opened."""
    client = shops.client()
    task = client.enqueue(route, b"x", delay=3600, key="k")
    shops.run(1)
    add_dispatcher(shops.journal, time.time())
    resumed = f"resume_stage = {stage}, resume_payload = payload"
    run(shops.journal, f"UPDATE palm_tasks SET {OLD_CLAIM}, key_holder = 'old', {earlier_claim}, {resumed}")
    beat_for(shops, 5)
    assert task.state == "running"
    if runs is None:
        with pytest.raises(palm.FateUnknown):
            task.result()
    else:
        assert task.result() == b"x"
    assert (runs or []) == RUNS
    assert client.enqueue("shop.plain", b"next", key="k").result() == b"next"


def test_key_that_an_old_dispatcher_leaves_behind_is_released(shops: Simulation) -> None:
    client = shops.client()
    client.enqueue("shop.plain", b"x", key="k").result()
    add_dispatcher(shops.journal, time.time())
    run(shops.journal, "UPDATE palm_tasks SET key_holder = 'old'")
    task = client.enqueue("shop.plain", b"next", key="k")
    beat_for(shops, 5)
    assert task.state == "waiting"
    run(shops.journal, "DELETE FROM palm_dispatchers WHERE id = 'old'")
    assert task.result(timeout=10) == b"next"


def test_task_waits_while_a_server_on_its_route_has_only_old_instances(shops: Simulation, monkeypatch) -> None:
    def describe(host, *rest):
        instance = describe_instance(host, *rest)
        return replace(instance, release="0.15.0") if host.name == "mail[0]" else instance

    monkeypatch.setattr(server_instance, "describe_instance", describe)
    shops.serve(Shop, name="mail")
    shops.run(2)
    task = shops.client().enqueue(["shop.plain", "mail.once"], b"x")
    shops.run(30)
    assert task.state == "waiting" and not RUNS
    shops.scale("mail", 2)
    assert task.result(timeout=10) == b"x" and RUNS == ["plain", "once"]


# -- real processes ---------------------------------------------------------------------------------------------------

HANGING_SHOP = """
import os, time, palm

def work(name, payload):
    with open(payload, "a") as log:
        print(name, file=log)
    while name != "first" and not os.path.exists(os.path.join(os.path.dirname(payload), b"gate")):
        time.sleep(0.05)
    return payload

class Shop(palm.RegisteredServer):
    def first(self, payload):
        return work("first", payload)

    @palm.function(concurrency=2)
    def plain(self, payload):
        return work("plain", payload)

    @palm.function(at_most_once=True, concurrency=2)
    def once(self, payload):
        return work("once", payload)
"""


@pytest.mark.long
@pytest.mark.parametrize("release", [COMMITS["0.3.0"], COMMITS["0.4.0"]])
def test_tasks_of_a_killed_old_worker_continue_in_a_journal_that_the_previous_release_has_migrated(
    url: str, released: str, run_folder: Path, tmp_path: Path
) -> None:
    (script := tmp_path / "shop.py").write_text(HANGING_SHOP)
    logs = {name: tmp_path / name for name in ("plain", "once")}
    with cluster() as real:
        old = real.start("run", str(script), "--journal", url, script=released)
        old.wait_for("serves at")
        migrate = "journal", "migrate", "--journal", url
        subprocess.run([sys.executable, script_of(PREVIOUS, run_folder), *migrate], check=True)
        with palm.Client(journal=url) as client:
            tasks = {}
            for name, log in logs.items():
                log.touch()
                tasks[name] = client.enqueue(["shop.first", f"shop.{name}"], bytes(log))
                wait_until(lambda name=name, log=log: name in log.read_text(), 60, lambda: old.output)
            old.kill()
            (tmp_path / "gate").touch()
            with cluster() as new:
                worker = new.serve("--journal", url, script=str(script))
                assert tasks["plain"].result(timeout=90) == bytes(logs["plain"])
                with pytest.raises(palm.FateUnknown):
                    tasks["once"].result(timeout=90)
                assert "cannot work with" not in worker.output
    assert logs["once"].read_text().split() == ["first", "once"]


@pytest.mark.long
@pytest.mark.parametrize("release", [COMMITS["0.4.0"], COMMITS["0.5.0"], PREVIOUS])
def test_real_dispatcher_is_refused_only_if_it_is_too_old(release: str, released: str, tmp_path: Path) -> None:
    """It has a registry of its own, so only the journal shows it."""
    (script := tmp_path / "shop.py").write_text(HANGING_SHOP)
    path = tmp_path / "journal.db"

    def wait_for_heartbeats() -> None:
        def oldest() -> tuple[int, float]:
            with closing(sqlite3.connect(path)) as database:
                return database.execute("SELECT COUNT(*), MIN(seen_at) FROM palm_dispatchers").fetchone()

        now = time.time()
        wait_until(lambda: oldest() > (2, now), 60, lambda: old.output + worker.output)

    with cluster() as old_cluster, cluster() as real:
        old = old_cluster.start("run", str(script), "--journal", f"sqlite:///{path}", script=released)
        old.wait_for("serves at")
        worker = real.serve("--journal", f"sqlite:///{path}", script=str(script))
        for _ in range(5):
            wait_for_heartbeats()
        assert worker.output.count("cannot work with PALM") == (release != PREVIOUS)
        assert "Traceback" not in old.output

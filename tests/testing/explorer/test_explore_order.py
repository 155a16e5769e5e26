"""`explore` spends its budget on the user's commits and requests, and not on PALM's own statements."""

from __future__ import annotations

import os
import sqlite3
import urllib.request
from contextlib import closing
from functools import partial

import psycopg
import pytest
from hypothesis import given, settings, strategies

import palm
from palm.journal import schema
from palm.search.faults import FAULTS
from palm.sim.timeline.explain import explain
from palm.testing import Simulation, explore
from palm.testing.explorer import exploration
from palm.testing.injection.runner import Runner
from palm.testing.injection.search import LAST_WEIGHT, Coverage, Search

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")


class Shop(palm.RegisteredServer):
    def in_sqlite(self, path: str) -> None:
        with closing(sqlite3.connect(path)) as db:
            db.execute("CREATE TABLE IF NOT EXISTS orders (id)")  # essential
            db.execute("INSERT INTO orders VALUES (1)")  # uncommitted
            db.execute("SELECT * FROM orders")
            db.commit()  # essential
        self.enqueue("shop.charge", "a", id="a")  # essential

    def in_postgres(self, url: str) -> None:
        with closing(psycopg.connect(url)) as db:
            db.execute("CREATE TABLE palm_trees (id int)")  # uncommitted
            db.cursor().executemany("INSERT INTO palm_trees VALUES (%s)", [[1], [2]])  # uncommitted
            self.enqueue("shop.charge", "a", id="a", connection=db)  # own
            db.commit()  # essential
            db.autocommit = True
            db.execute("DELETE FROM palm_trees")  # essential
        self.enqueue("shop.charge", "b", id="b")  # essential

    async def in_async_postgres(self, url: str) -> None:
        db = await psycopg.AsyncConnection.connect(url)
        await db.execute("CREATE TABLE orders (id int)")  # uncommitted
        await self.aenqueue("shop.charge", "a", id="a", connection=db)  # own
        await db.commit()  # essential
        await db.close()

    def charge(self, id: str) -> None:
        urllib.request.urlopen("http://bank/balance", timeout=5).close()  # essential

    def echo(self, row: dict) -> dict:
        return row

    def seven_requests(self, text: str) -> None:
        for _ in range(3):
            self.store.put("a", b"")
        self.store.put("b", b"")
        self.store.put("c", b"")
        self.store.put("d", b"")
        self.store.put("e", b"")
        self.store.put("f", b"")
        self.store.get("f")


def bank(environ, start_response):
    start_response("200 OK", [])
    return []


def order(sim, function):
    place = str(sim.folder / "shop.db")
    if "postgres" in function:
        place = os.environ["PALM_JOURNAL"] = sim.postgres()
    sim.http("http://bank", bank)
    sim.serve(Shop)
    client = sim.client()
    client.call(f"shop.{function}", place)
    client.task("a").result(timeout=60)


@pytest.fixture
def runs(monkeypatch):
    """The runs that `explore` has made."""
    made, real_run = [], Runner.run

    def run(*arguments):
        made.append(real_run(*arguments))
        return made[-1]

    monkeypatch.setattr(Runner, "run", run)
    return made


@pytest.fixture
def first_run(runs, monkeypatch):
    def run(test):
        monkeypatch.setattr(exploration, "MIN_RUNS", 1)
        explore(budget_s=1e-9, faults=[])(test)()
        return runs[0]

    return run


def faults_of(run, *, ranks_last=True):
    """Return the candidate and the step of each single fault."""
    steps = {(step.kind, step.number): step for step in run.timeline.steps}
    search = Search(run, Coverage(), FAULTS, 8_000, pairs=False, ranks_last=ranks_last)
    candidates = iter(partial(search.pop, 0, 0), None)
    return {point: (found, steps[point.kind, point.number]) for found in candidates for point in found.plan.points}


def label_of(line):
    return line.text.partition("  # ")[2] if line else "own"


@pytest.mark.parametrize("function", ["in_sqlite", "in_postgres", "in_async_postgres"])
def test_only_palms_statements_and_kills_after_uncommitted_writes_are_ranked_last(function, first_run):
    run = first_run(lambda sim: order(sim, function))
    faults, unranked = faults_of(run), faults_of(run, ranks_last=False)
    assert faults.keys() == unranked.keys()
    last_effects = {step.source: step for execution in run.timeline.executions for step in execution.effects}
    for point, (candidate, step) in faults.items():
        if step.kind == "await":
            continue
        label, is_kill_after = label_of(step.source), point[:2] == ("kill", "after")
        is_enqueue = label == "essential" and "enqueue" in step.source.text
        is_own = label == "own" or (is_enqueue and step is not last_effects[step.source])
        is_last = is_own or (label == "uncommitted" and step.writes and is_kill_after)
        assert (candidate.priority >= LAST_WEIGHT) == is_last, (point, step.description)
        if is_kill_after and (step.kind, step.number) != ("http", 2):  # the second task reaches the same place
            assert bool(candidate.aim) == (label == "essential" and not is_own), point
        if not is_last and not is_enqueue:
            assert candidate.priority == unranked[point][0].priority


def test_hidden_files_are_ranked_last_but_not_the_rename_that_publishes_one(first_run):
    def test(sim):
        sim.serve(Shop)
        sim.client().run("copy", [{"a": 1}], "shop.echo", into=palm.Files(str(sim.folder / "out.jsonl")))

    files = [(found, step) for found, step in faults_of(first_run(test)).values() if step.kind == "file"]
    early = {step.description for found, step in files if found.priority < LAST_WEIGHT}
    assert any(found.priority >= LAST_WEIGHT for found, _ in files)
    [publication] = [description for description in early if ".palm-" in description]
    assert publication.endswith("out.jsonl")


def test_report_has_one_row_for_the_sql_of_an_enqueue(first_run):
    explanation = explain(first_run(lambda sim: order(sim, "in_postgres")).timeline)
    rows = [step for step in explanation.steps() if step.source and "enqueue" in step.source.text]
    assert [row.outcome for row in rows] == ["not committed yet", "committed"]
    assert "INTO palm_tasks" not in explanation.as_text()
    assert "INTO palm_trees" in explanation.as_text()


def send_requests(sim, text="a"):
    sim.serve(Shop)
    sim.client().call("shop.seven_requests", text)


def killed_lines(runs):
    return {fault.step.source for run in runs for fault in run.injected if fault.point[:2] == ("kill", "after")}


@pytest.mark.parametrize(("options", "run_s", "kills"), [({}, 3, 6), ({}, 5.5, 5), ({"budget_s": 10.0}, 3, 4)])
def test_only_the_default_budget_is_extended_and_for_the_kills_first(options, run_s, kills, runs, monkeypatch):
    monkeypatch.setattr(exploration, "cpu_time_s", lambda: run_s * len(runs))
    explore(**options)(send_requests)()
    assert len(killed_lines(runs[: 2 + kills])) >= kills and len(runs) * run_s <= 30 + run_s


def test_each_line_gets_a_kill_and_a_delay_and_each_request_a_refusal_and_a_lost_reply(runs, monkeypatch):
    monkeypatch.setattr(exploration, "cpu_time_s", lambda: 11 * min(len(runs), 2) + len(runs) / 100)
    explore(lambda sim: order(sim, "in_sqlite"))()
    tried = {(fault.kind, fault.step.kind) for run in runs for fault in run.injected}
    assert {(fault, kind) for fault in ("kill", "delay") for kind in ("sqlite", "journal", "http")} <= tried
    assert {(fault, kind) for fault in ("refuse", "lose-reply") for kind in ("journal", "http")} <= tried


def test_faults_are_planned_again_if_the_first_run_has_filled_a_cache(runs):
    def test(sim):
        sim.serve(Shop)
        client = sim.client()
        if not runs:
            client.call("shop.seven_requests", "only in the first run")
        sim.http("http://bank", bank)
        client.call("shop.charge", "a")

    explore(faults=["refuse", "kill"], pairs=False)(test)()
    assert len(runs) > 4 and all(len(run.injected) == len(run.plan.points) for run in runs[3:])


def test_hypothesis_examples_share_the_lines_that_have_had_a_kill(runs, monkeypatch):
    monkeypatch.setattr(exploration, "cpu_time_s", lambda: 1.5 * len(runs))

    @settings(max_examples=3, database=None)
    @given(text=strategies.sampled_from("abc"))
    @explore
    def test(sim, text):
        send_requests(sim, text)

    test()
    kills = [fault.step.source for run in runs for fault in run.injected if fault.point[:2] == ("kill", "after")]
    assert len(killed_lines(runs[:8])) >= 6 and len(kills) <= len(set(kills)) + 2 * exploration.MIN_RUNS


CATALOG = """
SELECT concat_ws(' ', relnamespace::regnamespace, relname, relkind, relacl) FROM pg_class WHERE relname ~ '^palm_'
UNION ALL SELECT concat(pg_get_functiondef(oid), proacl) FROM pg_proc WHERE proname ~ '^palm_'
UNION ALL SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal
UNION ALL SELECT palm_schema::text FROM palm_schema ORDER BY 1
"""


@pytest.mark.parametrize("options", ["", "?options=-csearch_path%3Djobs"])
def test_later_runs_get_the_same_journal_without_migrating_it(options, monkeypatch):

    def setup(url, options=options):
        with psycopg.connect(url) as db:
            db.execute("DROP SCHEMA information_schema CASCADE")  # with the spare journal of any earlier test
            db.execute("CREATE SCHEMA information_schema; CREATE SCHEMA jobs")

    def catalog():
        with Simulation() as sim, psycopg.connect((url := sim.postgres(setup=setup) + options), autocommit=True) as db:
            assert not db.execute("SELECT * FROM pg_stat_user_tables").fetchall()
            monkeypatch.setenv("PALM_JOURNAL", url)
            sim.client().enqueue("shop.charge", "a")
            return db.execute(CATALOG).fetchall(), sim.cluster.world.kernel.trace.hexdigest()

    migrated = catalog()
    monkeypatch.delattr(schema, "migrate")
    assert catalog() == migrated


AUDIT_DDL = """
CREATE TABLE audit (tag text);
CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO audit VALUES (tg_tag); END';
CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit()
"""


@pytest.mark.parametrize(
    "script",
    ["SELECT 1", "ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC", AUDIT_DDL],
    ids=["plain", "default-privileges", "event-trigger"],
)
def test_journal_tables_are_found_by_name_only_after_their_first_use(script, monkeypatch):
    find_tasks = "SELECT table_schema FROM information_schema.tables WHERE table_name = 'palm_tasks'"

    def setup(url, script=script):
        with psycopg.connect(url) as db:
            db.execute(script)

    for _ in range(2):
        with Simulation() as sim, psycopg.connect(url := sim.postgres(setup=setup), autocommit=True) as db:
            assert db.execute(find_tasks).fetchall() == []
            monkeypatch.setenv("PALM_JOURNAL", url)
            sim.client().enqueue("shop.charge", "a")
            assert db.execute(find_tasks).fetchall() == [("public",)]

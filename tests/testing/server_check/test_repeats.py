"""A run is skipped only if an earlier one has the same outcome, and the required runs do not depend on the machine."""

import json
import sys

import pytest

from palm.process.palm_command import environment
from tests.support import forked
from tests.support.tools import require

SERVER = """
import psycopg, sqlite3
import palm

def connect():
    return {}

def prepare(sim):
    connect().execute("CREATE TABLE c (n int)").execute("INSERT INTO c VALUES (0)")

class Counter(palm.RegisteredServer):
    @palm.rpc
    def add(self, amount: int) -> int:
        db, n = connect(), 0
        for sql in {!r}.split("; "):
            if sql == "undo":
                db.rollback()
            elif (rows := db.execute(sql.format(n + amount))).description:
                n = 10 * n + rows.fetchall()[0][0]
        db.close()
        return n
"""
CONNECT = {"sqlite": "sqlite3.connect('app.db', isolation_level=None)", "postgres": "psycopg.connect(autocommit=True)"}
READ, WRITE = "SELECT n FROM c", "UPDATE c SET n = {}"
OUTCOMES = """
import json, sys
from palm.cli.check.loading import load_subject
from palm.cli.loading import program_of
from palm.testing.server_check.calls import Call, Workload
from palm.testing.project.guard import Guard
from palm.testing.server_check.preambles import preamble_steps
from palm.testing.server_check.repeats import Repeats
from palm.testing.server_check.trials import Script, Trials
from palm.testing.injection.plan import Plan, Point

program, guard = program_of("server.py", ()), Guard()
trials = Trials(load_subject(program, "server:prepare", guard), guard, float("inf"), 999)
workload = Workload((), tuple(Call.of("add", {"amount": amount}) for amount in (1, 2)))
repeats, results = Repeats(), []
repeats.add(baseline := trials.run(workload, Plan(0), Script()))
for step in baseline.effects:
    plan = Plan(0, (Point("delay", "before", step.kind, step.number, 250),))
    trial = trials.run(workload, plan, Script())
    is_skipped = repeats.has(plan) or step in preamble_steps(baseline.executions)
    results.append([is_skipped, str(sorted(trial.facts))])
    if not is_skipped:
        repeats.add(trial)
print(json.dumps([[False, str(sorted(baseline.facts))], *results]), file=sys.__stdout__, flush=True)
"""


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("database", "statements", "least_skipped"),
    [
        ("sqlite", ["BEGIN IMMEDIATE", READ, WRITE, READ, "COMMIT"], 6),
        ("sqlite", ["BEGIN IMMEDIATE", READ, "undo", READ, WRITE], 0),
        long("sqlite", [READ, READ, WRITE, READ], 0),
        long("postgres", ["BEGIN", f"{READ} FOR UPDATE", WRITE, READ, "COMMIT"], 4),
        long("postgres", ["BEGIN", READ, READ, WRITE, "COMMIT", READ], 1),
    ],
)
def test_skipped_delay_has_the_outcome_of_one_that_was_made(tmp_path, database, statements, least_skipped):
    if database == "postgres":
        require("postgres")
    (tmp_path / "server.py").write_text(SERVER.format(CONNECT[database], "; ".join(statements)))
    assert_skipped_delays_add_no_outcome(tmp_path, least_skipped)


POOLED_SERVER = """
import os
import asyncpg, psycopg
import palm

def prepare(sim):
    os.environ["URL"] = sim.postgres()
    psycopg.connect(autocommit=True).execute("CREATE TABLE c AS SELECT 0 AS n")

class Counter(palm.RegisteredServer):
    async def on_start(self):
        self.pool = await asyncpg.create_pool(os.environ["URL"], min_size=1)

    @palm.rpc
    async def add(self, amount: int) -> int:
        n = 0
        async with self.pool.acquire() as db:
            for sql in {!r}:
                if (value := await db.fetchval(sql.format(n + amount))) is not None:
                    n = 10 * n + value
        return n
"""


@pytest.mark.parametrize(
    ("statements", "least_skipped"),
    [
        (["BEGIN;", f"{READ} FOR UPDATE", WRITE, READ, "COMMIT;"], 6),
        long(["BEGIN;", READ, READ, WRITE, "COMMIT;", READ], 4),
        long([READ, "SELECT pg_try_advisory_lock(1)::int", WRITE], 0),
    ],
)
def test_skipped_delay_adds_no_outcome_with_asyncpg(tmp_path, statements, least_skipped):
    require("postgres")
    (tmp_path / "server.py").write_text(POOLED_SERVER.format(statements))
    assert_skipped_delays_add_no_outcome(tmp_path, least_skipped)


ENQUEUING_SERVER = """
import os
import psycopg, sqlalchemy
import palm

def prepare(sim):
    os.environ["PALM_JOURNAL"] = sim.postgres()
    psycopg.connect(autocommit=True).execute("CREATE TABLE c AS SELECT 0 AS n")

class Counter(palm.RegisteredServer):
    @palm.rpc
    def add(self, amount: int) -> int:
        with sqlalchemy.create_engine("postgresql+psycopg://").begin() as db:
            n = db.exec_driver_sql("SELECT n FROM c").scalar()
            self.enqueue("counter.add", {"amount": n}, delay=9999, connection=db.connection.driver_connection)
            db.exec_driver_sql(f"UPDATE c SET n = {n + amount}")
        return n
"""


@pytest.mark.long
def test_delay_while_a_connection_is_prepared_adds_no_outcome(tmp_path):
    require("postgres")
    (tmp_path / "server.py").write_text(ENQUEUING_SERVER)
    assert_skipped_delays_add_no_outcome(tmp_path, 18)  # nine statements prepare each of two connections


def assert_skipped_delays_add_no_outcome(tmp_path, least_skipped):
    variables = environment() | {"PYTHONHASHSEED": "0"}
    done = forked.run(
        [sys.executable, "-P", "-c", OUTCOMES], cwd=tmp_path, env=variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout)
    skipped = [outcome for is_skipped, outcome in results if is_skipped]
    assert set(skipped) <= {outcome for is_skipped, outcome in results if not is_skipped}
    assert len(skipped) >= least_skipped


TWO_CONNECTIONS = """
import sqlite3
import palm

class Shop(palm.RegisteredServer):
    @palm.rpc
    def pay(self) -> None:
        db, seen = (sqlite3.connect(name, isolation_level=None) for name in ("shop.db", "seen.db"))
        db.execute("BEGIN IMMEDIATE")
        db.execute("INSERT INTO t VALUES (1)")
        if seen.execute("INSERT OR IGNORE INTO t VALUES (1)").rowcount:
            db.execute("COMMIT")
        db.close()

def prepare(sim):
    for name in ("shop.db", "seen.db"):
        sqlite3.connect(name).execute("CREATE TABLE t (n int UNIQUE ON CONFLICT IGNORE)")
"""


@pytest.mark.long
def test_crash_after_a_write_on_another_connection_is_not_skipped(check, tmp_path):
    (tmp_path / "server.py").write_text(TWO_CONNECTIONS)
    report = check("server.py", "--setup", "server:prepare", "--only-required", "--json").report
    assert [error["kind"] for error in report["errors"]] == ["lost effect"]


def test_only_required_ends_with_the_verdict_and_a_smaller_limit_says_what_is_left(check, tmp_path):
    code = "import palm\nclass Flag(palm.RegisteredServer):\n    @palm.rpc\n    def set(self) -> None:\n"
    (tmp_path / "server.py").write_text(f"{code}        self.store.put('on', b'1')\n")
    whole = check("server.py", "--only-required", "--json").report
    assert (whole["checked"], whole["runs_left"]) == (["set"], 0)
    cut = check("server.py", "--json", f"--max-runs={whole['runs'] - 1}").report
    assert (cut["checked"], cut["runs_left"]) == ([], 1) and cut["budget_needed"] > 0

"""Which of a Django project's databases a web test may use. Each project runs in a process of its own."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.tools import require
from tests.support.users_project import command

pytest.importorskip("django")

CONFTEST = """
import sqlite3
from contextlib import closing

import django
from django.conf import settings

def sqlite(name, **others):
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": name, **others}

def postgres(**others):
    return {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "HOST": "127.0.0.1", "PORT": 1, **others}

with closing(sqlite3.connect("created.sqlite3")) as db:
    db.execute("CREATE TABLE rows (id)")
settings.configure(DATABASES=%s)
django.setup()
"""

APPLICATION = """
import os
from contextlib import suppress

import pytest
from django.db import connections, transaction
from palm.errors import BadRequest
from palm.testing import explore

def run(alias, sql):
    with transaction.atomic(alias), connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return cursor.description and cursor.fetchall()

def app(environ, start_response):
    start_response("200 OK", [])
    return [str(run(environ["PATH_INFO"][1:], "SELECT count(*) FROM rows")).encode()]
"""

SQLITE_TESTS = """
WRITES = ["INSERT INTO rows VALUES (2)", "CREATE TABLE more (id)", "DROP TABLE rows", "ALTER TABLE rows ADD name"]

@pytest.mark.parametrize("sql", WRITES)
@pytest.mark.parametrize("alias", ["default", "uri"])
def test_a_write_is_refused_even_if_setup_ignores_errors(sim, alias, sql):
    os.utime("db.sqlite3")  # as a running development server would
    run(alias, "SELECT 1")

    def setup(url):
        with suppress(Exception):
            run(alias, sql)

    with pytest.raises(BadRequest, match=rf"db.sqlite3.* DATABASES\\['{alias}'\\]\\['NAME'\\]"):
        sim.postgres(setup=setup)
        sim.serve_web(app)

def test_other_tests_may_write_to_their_files(sim):
    sim.postgres(setup=lambda url: (run("default", "DELETE FROM rows WHERE id = 0"), run("kept", "DELETE FROM rows")))
    assert run("kept", "SELECT count(*) FROM rows") == [(0,)]

def test_a_web_test_may_not_even_open_the_default_database(sim):
    with pytest.raises(BadRequest, match="ENGINE"):
        sim.postgres(setup=lambda url: run("default", "SELECT 1"))
        sim.serve_web(app)

def test_another_file_may_be_read(sim):
    sim.postgres(setup=lambda url: run("uri", "SELECT * FROM rows"))
    sim.serve_web(app)
    with transaction.atomic("uri"):
        run("uri", "DELETE FROM rows")
        transaction.set_rollback(True, "uri")

@pytest.mark.parametrize("alias", ["created", "reused", "memory", "new"])
def test_the_files_of_the_tests_may_be_written(sim, alias):
    sim.postgres(setup=lambda url: [run(alias, f"CREATE TABLE {name} (id)") for name in "ab"])
    sim.serve_web(app)
"""

ALIAS_TESTS = """
def migrate(url):
    run("default", "CREATE TABLE rows AS SELECT 1")

@pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")
@pytest.mark.parametrize("alias", ["replica", "reports"])
@explore(budget_s=0.01, faults=["delay"])
def test_every_alias_reaches_the_simulation(sim, alias):
    sim.postgres(setup=migrate)
    assert run(alias, "SELECT count(*) FROM rows") == [(1,)]
    assert sim.serve_web(app).client().get(f"/{alias}").text == "[(1,)]"

def test_an_alias_that_is_pointed_elsewhere_stays_blocked(sim):
    sim.postgres(setup=migrate)
    sim.serve_web(app)
    connections["replica"].settings_dict["HOST"] = "127.0.0.2"
    for alias in "replica", "file":
        with pytest.raises(RuntimeError, match="Database access not allowed"):
            run(alias, "SELECT 1")

def test_other_tests_redirect_only_the_default(sim):
    sim.postgres(setup=migrate)
    assert connections["replica"].settings_dict["PORT"] == 1
    with pytest.raises(RuntimeError, match="Database access not allowed"):
        run("replica", "SELECT 1")
"""


def run_project(folder: Path, databases: str, tests: str, options: str = "") -> str:
    require("postgres")
    (folder / "conftest.py").write_text(CONFTEST % databases)
    (folder / "test_project.py").write_text(APPLICATION + tests)
    ended = command(folder, f"pytest {options}")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


def test_setup_cannot_change_an_sqlite_file_that_existed_before_the_tests(tmp_path: Path) -> None:
    for name in ("db", "reused", "kept"):
        with closing(sqlite3.connect(tmp_path / f"{name}.sqlite3")) as db:
            db.execute("CREATE TABLE rows AS SELECT 1 AS id")
    before = (tmp_path / "db.sqlite3").read_bytes()
    databases = """{
        "default": sqlite("db.sqlite3"), "uri": sqlite("file:db.sqlite3?mode=rw"), "memory": sqlite(":memory:"),
        "created": sqlite("created.sqlite3"), "new": sqlite("new.sqlite3"), "kept": sqlite("kept.sqlite3"),
        "reused": sqlite("reused.sqlite3", TEST={"NAME": "reused.sqlite3"}),
    }"""
    assert "15 passed" in run_project(tmp_path, databases, SQLITE_TESTS)
    assert (tmp_path / "db.sqlite3").read_bytes() == before


def test_a_second_postgres_alias_is_redirected_and_no_other_is_unblocked(tmp_path: Path) -> None:
    pytest.importorskip("pytest_django")
    databases = """{
        "default": postgres(), "replica": postgres(OPTIONS={"target_session_attrs": "standby"}),
        "reports": postgres(NAME="reports"), "file": sqlite("created.sqlite3"),
        "unused": {"ENGINE": "django.db.backends.oracle"},
    }"""
    output = run_project(tmp_path, databases, ALIAS_TESTS, "-p pytest_django.plugin")
    assert "4 passed" in output
    assert "note: Django's databases 'reports' and 'shop' are one database in the simulation" in output

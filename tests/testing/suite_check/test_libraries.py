"""Libraries with state of their own: files that C code writes, SQLAlchemy's listeners, and hooks that do not fit."""

from __future__ import annotations

import subprocess
import sys

from tests.testing.suite_check.projects import SHOP, SHOP_TESTS, check

VIEWS = """
def view(function):
    def count_and_call():
        function(run("UPDATE stock SET count = count + 1 RETURNING count"))
        return ""

    app.post(f"/{function.__name__}", endpoint=function.__name__)(count_and_call)
"""


def posting(*names):
    return f"""{SHOP_TESTS}
@pytest.mark.parametrize("name", {names})
def test_post(name):
    assert app.test_client().post(f"/{{name}}").status_code == 200
"""


def test_hook_that_cannot_be_installed_is_reported_with_the_version(tmp_path):
    tests = "import asyncpg\n" + SHOP_TESTS

    found = check(tmp_path, shop=SHOP, test_shop=tests, asyncpg="__version__ = '0.1.2'")

    assert "note: the hook for asyncpg could not be installed in asyncpg 0.1.2 (AttributeError: " in found.text, found
    assert found.summary == "1 error, 0 questions. Checked 1 of 1 endpoint that wrote."


def test_files_of_native_writers_are_restored(tmp_path):
    (tmp_path / "out").mkdir()
    app = """
import polars, pyarrow, pyarrow.parquet
from pyarrow.csv import write_csv

@view
def export(n):
    pyarrow.parquet.write_table(pyarrow.table({"n": [n]}), f"out/{n}.parquet")
    write_csv(pyarrow.table({"n": [n]}), "out/last.csv")
    with pyarrow.OSFile(f"out/{n}.bin", "wb") as file:
        file.write(b"rope")
    polars.DataFrame({"n": [n]}).write_avro(f"out/{n}.avro")

@view
def dataset(n):
    pyarrow.parquet.write_to_dataset(pyarrow.table({"n": [n]}), "lake")
"""

    found = check(tmp_path, "-k post", shop=SHOP + VIEWS + app, test_shop=posting("export", "dataset"))

    assert (found.status, found.summary) == (0, "0 errors, 0 questions. Checked 1 of 2 endpoints that wrote."), found
    assert "not checked: POST /dataset: it adds files to a dataset from C" in found.text
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == ["6.avro", "6.bin", "6.parquet", "last.csv"]
    assert (tmp_path / "out" / "last.csv").read_text() == '"n"\n6\n'
    assert len(list((tmp_path / "lake").iterdir())) == 1


def test_endpoints_with_embedded_databases_are_skipped_without_failing_the_command(tmp_path):
    app = """
import contextlib, duckdb, lmdb
from duckdb import connect

kept_duck, kept_env = duckdb.connect("kept.duckdb"), lmdb.open("kept")
app.config["ENV_OF_LMDB"] = lmdb.open("nested")

def insert(db):
    db.execute("CREATE TABLE IF NOT EXISTS t (n int); INSERT INTO t VALUES (1)")

def put(env, n):
    with env.begin(write=True) as transaction:
        transaction.put(b"%d" % n, b"")

@view
def new_duck(n):
    with contextlib.suppress(Exception), connect("new.duckdb") as db:
        insert(db)

@view
def old_duck(n):
    insert(kept_duck)

@view
def new_env(n):
    with lmdb.open("new") as env:
        put(env, n)

@view
def old_env(n):
    put(kept_env, n)

@view
def nested_env(n):
    put(app.config["ENV_OF_LMDB"], n)
"""
    after = """
def test_each_post_wrote_once():
    from shop import connect, kept_duck, kept_env, lmdb
    assert [db.execute("FROM t").fetchall() for db in (kept_duck, connect("new.duckdb"))] == [[(1,)]] * 2
    assert [env.stat()["entries"] for env in (kept_env, lmdb.open("new"), app.config["ENV_OF_LMDB"])] == [1, 1, 1]
"""
    tests = posting("new_duck", "old_duck", "new_env", "old_env", "nested_env") + after

    found = check(tmp_path, "-k post", shop=SHOP + VIEWS + app, test_shop=tests)

    assert (found.status, found.summary) == (0, "0 errors, 0 questions. Checked 0 of 5 endpoints that wrote."), found
    assert found.text.count("whose changes a replay could not undo") == 5, found


def test_new_in_memory_duckdb_is_checked_unless_it_needs_a_file(tmp_path):
    app = """
import contextlib, duckdb

@view
def total(n):
    with duckdb.connect(":memory:") as db:
        db.cursor().execute("CREATE TABLE t AS SELECT 2 AS n")
        [(amount,)] = db.sql("SELECT sum(n) FROM t").fetchall()
    run("UPDATE stock SET count = ?", run("SELECT count FROM stock") + amount)

@view
def copy(n):
    with contextlib.suppress(duckdb.Error):
        duckdb.connect().execute(f"COPY (SELECT 1) TO '{n}.csv'")

@view
def attach(n):
    duckdb.connect().execute(f"ATTACH '{n}.duckdb' AS other")
"""

    found = check(tmp_path, "-k post", shop=SHOP + VIEWS + app, test_shop=posting("total", "copy", "attach"))

    assert "error: race in POST /total" in found.titles, found
    assert found.text.count("whose changes a replay could not undo") == 2, found
    assert sorted(path.name for path in tmp_path.glob("[0-9].*")) == ["6.csv", "6.duckdb"]


def test_mocked_native_library_is_left_alone(tmp_path):
    app = "import lmdb, unittest.mock\nlmdb.open = unittest.mock.Mock()\n@view\ndef save(n): lmdb.open('data')"
    app += "\nimport sys, types\nsys.modules['pyodbc'] = types.SimpleNamespace(connect=print)"

    found = check(tmp_path, "-k post", shop=SHOP + VIEWS + app, test_shop=posting("save"))

    assert found.summary == "0 errors, 0 questions. Checked 1 of 1 endpoint that wrote.", found


def test_each_process_has_the_listeners_that_its_own_requests_add(tmp_path):
    app = """
from sqlalchemy import Column, Integer, String, create_engine, event
from sqlalchemy.orm import Session, declarative_base, sessionmaker

engine = create_engine("sqlite:///shop.db")
factory = sessionmaker(engine)

class Stock(declarative_base()):
    __tablename__ = "stock"
    item, count = Column(String, primary_key=True), Column(Integer)

def commit():
    run("UPDATE stock SET count = count + 1")
    with factory() as db:
        db.get(Stock, "rope")
        db.commit()

def add(*args):
    run("UPDATE stock SET count = count + 10")

def during_commit(target, name):
    assert not event.contains(target, name, add)
    event.listen(target, name, add)
    commit()
    event.remove(target, name, add)

@view
def once(n):
    event.listen(Session, "after_commit", lambda session: add(), once=True)
    commit()

@view
def on_factory(n):
    during_commit(factory, "after_commit")

@view
def on_model(n):
    during_commit(Stock, "load")

@event.listens_for(Session, "before_commit")
def inherited(session):
    add()

@view
def muted(n):
    event.remove(Session, "before_commit", inherited)
    commit()
    event.listen(Session, "before_commit", inherited)

@view
def racing(n):
    event.listen(Session, "after_commit", lambda session: take("rope"), once=True)
    commit()
"""
    tests = posting("once", "on_factory", "on_model", "muted", "racing")

    found = check(tmp_path, "-k post", shop=SHOP + VIEWS + app, test_shop=tests)

    assert [title for title in found.titles if title.startswith("error")] == ["error: race in POST /racing"], found
    assert found.summary.endswith("Checked 5 of 5 endpoints that wrote."), found


def test_replay_may_use_a_connection_in_another_thread_than_the_one_that_opened_it(tmp_path):
    views = """
import os
from concurrent.futures import ThreadPoolExecutor

RECORDING = os.getpid()

@app.before_request
def share_a_connection():
    if os.getpid() != RECORDING:
        with closing(sqlite3.connect(":memory:")) as db, ThreadPoolExecutor(1) as pool:
            pool.submit(db.execute, "SELECT 1").result()
"""

    found = check(tmp_path, shop=SHOP + views, test_shop=SHOP_TESTS)

    assert found.summary == "1 error, 0 questions. Checked 1 of 1 endpoint that wrote.", found
    assert "ProgrammingError" not in found.output


def test_refused_request_on_the_tests_connection_is_not_committed(tmp_path):
    """The loser of an optimistic update leaves its order to be rolled back, as closing its connection would do."""
    app = """
        import sqlite3
        from flask import Flask
        from fastapi import FastAPI, Response

        wsgi, asgi = Flask(__name__), FastAPI()
        db = sqlite3.connect("shop.db", check_same_thread=False)
        db.executescript("CREATE TABLE orders (n); CREATE TABLE stock AS SELECT 5 AS count")

        def order():
            [(left,)] = db.execute("SELECT count FROM stock").fetchall()
            db.execute("INSERT INTO orders VALUES (1)")
            if not db.execute("UPDATE stock SET count = count - 1 WHERE count = ?", [left]).rowcount:
                return 409
            db.commit()
            return 201

        wsgi.post("/wsgi")(lambda: ("", order()))
        asgi.post("/asgi")(lambda: Response(status_code=order()))
    """
    tests = """
        from fastapi.testclient import TestClient
        from shop import asgi, wsgi

        def test_order():
            assert wsgi.test_client().post("/wsgi").status_code == TestClient(asgi).post("/asgi").status_code == 201
    """

    found = check(tmp_path, shop=app, test_shop=tests)

    assert found.summary == "0 errors, 0 questions. Checked 2 of 2 endpoints that wrote.", found


CLASSIFIES_AROUND_THE_HOOKS = """
import inspect, sys
from contextlib import suppress

import django.conf
django.conf.settings.configure()

from palm.sim.user_code.patching import imports
from palm.sim.user_code.processes.forking import is_application, is_application_class
from palm.testing.isolation.web_tests import _is_wrapper
from palm.testing.suite_check import scheduler

hooks = []
scheduler.when_imported = lambda new, on_error: hooks.append(new)
scheduler.Scheduler(checks_all=True)
for name in (name for new in hooks for name in new):
    with suppress(ImportError):
        __import__(name)
import fastapi, flask
packages = {name.partition(".")[0] for new in hooks for name in new} | {"fastapi"}

def classify():
    is_application_class.cache_clear()
    found = {}
    for module in [name for name in sys.modules if name.partition(".")[0] in packages]:
        for name, value in list(vars(sys.modules[module]).items()):
            members = {"": value}
            if issubclass(type(value), type):
                found[f"{module}.{name}"] = is_application_class(value), _is_wrapper(value)
                members = vars(value)
            for attribute, member in members.items():
                if type(member) is type(classify):
                    kind = is_application(member), inspect.iscoroutinefunction(member), _is_wrapper(member)
                    found[f"{module}.{name} {attribute}"] = kind
    return found

before, call = classify(), flask.Flask.__call__
for new in hooks:
    imports.when_imported(new)
after = classify()
assert flask.Flask.__call__ is not call
for name in "flask.Flask", "fastapi.FastAPI", "starlette.applications.Starlette", *(
    f"django.core.handlers.{kind}.{kind.upper()}Handler" for kind in ("wsgi", "asgi")
):
    assert before[name][0], name
changed = {name: (kind, after.get(name)) for name, kind in before.items() if after.get(name) != kind}
assert not changed, changed
"""


def test_hooks_do_not_change_how_a_class_or_function_is_classified():
    """The state of an application that is not recognized would be shared by all processes, which hides its races."""
    done = subprocess.run([sys.executable, "-c", CLASSIFIES_AROUND_THE_HOOKS], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr

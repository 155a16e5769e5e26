"""Which races, lines and columns the report of a web test names. django_views.py has the class-based views."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import time
from random import randint

import psycopg
import pytest
import redis
from fastapi import FastAPI
from fastapi.staticfiles import StaticFiles
from flask import Flask
from hypothesis import given
from hypothesis import strategies as st

from palm.sim.timeline.columns import assignments_of
from palm.sim.timeline.explain import explain, race_sentences
from palm.sim.timeline.model import Step
from palm.sim.timeline.races import plausible_races
from palm.sim.user_code.sites import function_at
from tests.support.tools import require

TABLES = ("a", "b", "c", "d")


def migrate(url):
    with psycopg.connect(url) as db:
        for table in TABLES:
            db.execute(f"CREATE TABLE {table} AS SELECT 1 AS id, 0 AS x, 0 AS y")


def send_together(sim, app, *paths):
    require("postgres")
    sim.postgres(setup=migrate)
    sim.redis("redis://cache:6379")
    web = sim.serve_web(app, instances=2).async_client(raise_server_exceptions=False)

    async def send():
        await asyncio.gather(*map(web.post, paths))

    sim.complete(send())
    return explain(sim.timeline).summary


def run_together(sim, *handlers):
    """Run each function in a request, and pass it a connection without a transaction."""
    app = Flask(__name__)

    @app.post("/<int:number>")
    def handle(number):
        with psycopg.connect("postgresql://localhost/shop", autocommit=True) as db:
            handlers[number](db)
        return ""

    return send_together(sim, app, *(f"/{number}" for number in range(len(handlers))))


def increment(db, table="a", column="x"):
    [(value,)] = db.execute(f"SELECT {column} FROM {table} WHERE id = 1")
    time.sleep(1)
    db.execute(f"UPDATE {table} SET {column} = %s WHERE id = 1", [value + 1])


FILLS = {
    "SET": lambda cache: cache.get("price") or (time.sleep(1), cache.set("price", b"\x80" * 300, ex=60)),
    "SETEX with jitter": lambda cache: cache.get("price") or (time.sleep(1), cache.setex("price", randint(60, 99), 10)),
    "HSET": lambda cache: cache.hgetall("price") or (time.sleep(1), cache.hset("price", mapping={"cents": 10})),
    "EXISTS": lambda cache: cache.exists("price") or (time.sleep(1), cache.mset({"price": 10})),
}


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("fill", FILLS)
def test_write_skew_ranks_above_a_cache_fill(sim, fill):
    def handle(db):
        db.execute("SELECT count(*) FROM a")
        FILLS[fill](redis.Redis("cache"))
        db.execute("INSERT INTO b VALUES (2)")
        db.execute("INSERT INTO a VALUES (2)")

    first, second = run_together(sim, handle, handle)
    assert re.search("read at .*SELECT count.* wrote at .*INSERT INTO a", first)
    assert second.startswith("Another possible race") and second.endswith("harmless if this is a cache.")


@pytest.mark.parametrize("is_miss", [False, True])
def test_a_counter_and_values_that_differ_at_their_end_are_not_cache_fills(sim, is_miss):
    def storing(value):
        def handle(db):
            cache = redis.Redis("cache")
            cache.get("n")
            time.sleep(1)
            cache.set("n", b"\x80" * 300 + value if is_miss else 1)

        return handle

    sim.redis("redis://cache:6379").set("other" if is_miss else "n", 0)
    [race] = run_together(sim, storing(b"1"), storing(b"2"))
    assert "In between" in race and "harmless" not in race


@pytest.mark.parametrize("count", [1, 2, 4])
def test_up_to_three_races_are_listed_however_many_requests_have_them(sim, count):
    def handle(db):
        for table in TABLES[:count]:
            increment(db, table)

    summary = run_together(sim, handle, handle, handle)
    tables = re.findall(r"did `UPDATE (\w)", " ".join(summary))
    assert len(set(tables)) == len(tables) == min(count, 3)
    assert race_sentences(sim.timeline.executions)[0].count("In between") == 1
    race = plausible_races(sim.timeline.executions)[0]
    assert [function_at(line) for line in race.lines()] == ["increment"] * 3


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_updates_of_different_columns_rank_below_a_lost_update(sim, order):
    def handler(column):
        return lambda db: [increment(db, table, "x" if table == "a" else column) for table in order]

    assert "did `UPDATE a" in run_together(sim, handler("x"), handler("y"))[0]


def test_a_read_that_waits_for_the_lock_has_no_race(sim):
    def handle(db):
        with db.transaction():
            db.execute("SELECT x FROM a WHERE id = 1 FOR UPDATE")
            time.sleep(1)
            db.execute("UPDATE a SET x = 1 WHERE id = 1")

    assert not [sentence for sentence in run_together(sim, *[handle] * 8) if "In between" in sentence]


def test_a_deadlock_leads_the_report(sim):
    def locking(first, second):
        def handle(db):
            increment(db, "c")
            with db.transaction():
                db.execute(f"UPDATE {first} SET x = 1")
                time.sleep(1)
                db.execute(f"UPDATE {second} SET x = 2")

        return handle

    victim, other, race, *_ = run_together(sim, locking("a", "b"), locking("b", "a"))
    assert victim.startswith("Deadlock: `POST /") and victim.endswith("`deadlock detected`.")
    assert sorted(re.findall(r"waited in `UPDATE (\w) SET x = 2`", victim + other)) == ["a", "b"]
    assert "did `UPDATE c" in race
    assert race_sentences(sim.timeline.executions)[:2] == [victim, other]


def test_asgi_middleware_that_passes_the_request_on_is_not_named(sim):
    app = FastAPI()

    @app.middleware("http")
    async def passing(request, call_next):
        return await call_next(request)

    def wrapper(app):
        async def wrapped(scope, receive, send):
            await app(scope, receive, send)

        return wrapped

    # The handler is a library's, which waits for a thread and then raises.
    app.add_middleware(wrapper)
    app.mount("/raising", StaticFiles(directory="absent", check_dir=False))
    send_together(sim, app, "/raising/a", "/raising/b")
    report = explain(sim.timeline).as_text()
    assert "raised `RuntimeError" in report
    assert "test_race_reports.py" not in report


TEXT = st.text("ab ,()[=;\n", max_size=6) | st.sampled_from(["WHERE", " from x, y = 1"])
EXPRESSIONS = st.recursive(
    TEXT.map("'{}'".format) | st.integers(-9, 9).map(str) | st.just("NULL"),
    lambda inner: st.builds("coalesce({}, {})".format, inner, inner) | inner.map("(SELECT {} WHERE 1)".format),
    max_leaves=3,
)


@given(st.dictionaries(st.sampled_from(["a", "b", "set_by"]), EXPRESSIONS, min_size=1), st.booleans())
def test_the_assignments_of_an_update_are_those_that_sqlite_makes(wanted, is_quoted):
    quote = '"' * is_quoted
    clause = ", ".join(f"{quote}{column}{quote} = {value}" for column, value in wanted.items())
    sql = f"UPDATE t SET {clause} WHERE a = 'old' AND b = 'old'"
    found = assignments_of(Step(0, 0, "", "sqlite", 1, "", True, statements=[(sql, ())]))
    db = sqlite3.connect(":memory:")
    db.execute("CREATE TABLE t AS SELECT 'old' a, 'old' b, 'old' set_by")
    db.execute(sql)
    values = ", ".join(found.get(column, "'old'") for column in ("a", "b", "set_by"))
    assert db.execute(f"SELECT {values}").fetchall() == db.execute("SELECT * FROM t").fetchall()
    db.close()

"""A write is overlapped with the refused request that follows it, although that one wrote nothing."""

import re

import pytest

from tests.testing.suite_check.projects import check

CLUB = """
import {driver}
from contextlib import closing

from flask import Flask

app = Flask(__name__)

def run(sql):
    with closing({driver}.connect({address!r})) as db:
        cursor = db.execute(sql)
        rows = cursor.description and cursor.fetchall()
        db.commit()
    return rows

def book(person, refusal):
    if not run(f"SELECT 1 FROM logins WHERE person = '{{person}}'"):
        return "", 403
    if run(f"SELECT 1 FROM seats WHERE person != '{{person}}'"):
        return "", refusal
    run(f"INSERT INTO seats VALUES ('{{person}}') ON CONFLICT DO NOTHING")
    return "", 201

@app.post("/api/<person>")
def api(person):
    return book(person, 403)

@app.post("/form/<person>")
def form(person):
    return book(person, 302)

@app.post("/two/<person>")
def two(person):
    if len(run("SELECT 1 FROM seats")) == 2:
        return "", 409
    run("INSERT INTO seats SELECT count(*) FROM seats")
    return "", 201

@app.post("/safe/<person>")
def safe(person):
    if run("SELECT 1 FROM seats") or not run("INSERT INTO seats VALUES ('taken') ON CONFLICT DO NOTHING RETURNING 1"):
        return "", 409
    return "", 201
"""
ON_SQLITE = CLUB.format(driver="sqlite3", address="club.db")

TESTS = """
import pytest
from club import app, run

@pytest.fixture(autouse=True)
def tables():
    for table in ("logins", "seats"):
        run(f"DROP TABLE IF EXISTS {table}")
        run(f"CREATE TABLE {table} (person TEXT PRIMARY KEY)")

def post(view, person):
    run("DELETE FROM logins")
    run(f"INSERT INTO logins VALUES ('{person}')")
    return app.test_client().post(f"/{view}/{person}").status_code

def test_repeated():
    assert [post("two", "ann") for _ in range(20)] == [201] * 2 + [409] * 18

def test_stranger():
    assert (post("api", "ann"), app.test_client().post("/api/bob").status_code) == (201, 403)

@pytest.mark.parametrize("view, refusal", [("api", 403), ("form", 302), ("safe", 409)])
def test_full(view, refusal):
    assert (post(view, "ann"), post(view, "bob")) == (201, refusal)
"""


def test_last_seat_is_found_after_a_test_with_another_refusal_and_with_a_login_between(tmp_path):
    checked = check(tmp_path, "-k 'stranger or api'", club=ON_SQLITE, test_club=TESTS)
    assert checked.titles == ["error: race in POST /api/<person> and POST /api/<person>"], checked
    assert "(sent by test_club.py::test_full[api-403])" in checked.text
    assert checked.status == 1


def test_refusal_by_a_redirect_counts_and_a_correct_view_passes_on_postgres(tmp_path, postgres_url):
    club = CLUB.format(driver="psycopg", address=postgres_url)
    checked = check(tmp_path, "-k 'form or safe'", club=club, test_club=TESTS)
    assert checked.titles == ["error: race in POST /form/<person> and POST /form/<person>"], checked
    assert "/safe" not in checked.output


def test_request_that_is_repeated_until_it_is_refused_is_overlapped_once_more(tmp_path):
    checked = check(tmp_path, "-k repeated", club=ON_SQLITE, test_club=TESTS)
    assert checked.titles == ["error: race in POST /two/<person> and POST /two/<person>"], checked
    assert "not checked" not in checked.output


def test_second_half_of_the_budget_is_kept_for_new_endpoints(tmp_path):
    conftest = """
        from palm.testing.suite_check.child import Child

        Child.cpu_s = property(lambda child: 1, lambda child, value: None)
    """
    tests = TESTS.replace("def test_stranger()", "@pytest.mark.parametrize('_', range(10))\ndef test_stranger(_)")
    options = "-k 'stranger or safe' --palm-check-budget 10"
    checked = check(tmp_path, options, club=ON_SQLITE, test_club=tests, conftest=conftest)
    assert checked.summary.endswith("Checked 2 of 2 endpoints that wrote."), checked


HALL = """
import {driver}
from contextlib import closing

import fakeredis
from django.core.cache.backends.locmem import LocMemCache
from flask import Flask

app, redis, cache = Flask(__name__), fakeredis.FakeRedis(), LocMemCache("", {{}})

def run(sql):
    with closing({driver}.connect({address!r})) as db:
        cursor = db.execute(sql)
        rows = cursor.description and cursor.fetchall()
        db.commit()
    return rows

IS_FULL = {{
    "invalid": lambda person: run("SELECT 1 FROM logins") and person == "bob",
    "unread": lambda person: person == "bob",
    "table": lambda person: run('SELECT 1 FROM "seats"'),
    "view": lambda person: run("SELECT 1 FROM taken"),
    "function": lambda person: run("SELECT is_full()")[0][0],
    "trigger": lambda person: run("SELECT 1 FROM tally"),
    "redis": lambda person: redis.get("full"),
    "pipeline": lambda person: redis.pipeline().get("full").execute()[0],
    "cache": lambda person: cache.get("full"),
    "update": lambda person: person == "bob" or run("UPDATE logins SET person = person"),
}}

@app.post("/<how>/<person>")
def book(how, person):
    if IS_FULL[how](person):
        return "", 400
    run(f"INSERT INTO {{'tallied' if how == 'trigger' else 'seats'}} VALUES ('{{person}}')")
    if how in ("redis", "pipeline", "cache"):
        (cache if how == "cache" else redis).set("full", 1)
    return "", 201
"""

HALL_TESTS = """
import pytest
from hall import app, cache, redis, run
from palm.testing.suite_check.scheduler import Scheduler

Scheduler._plan_last_seat = lambda self, winner, loser, is_sample: is_sample or print("overlapped", loser.path)

def setup_module():
    for table in ("logins", "seats", "tallied", "tally"):
        run(f"CREATE TABLE {{table}} (person TEXT)")
    for sql in ["INSERT INTO logins VALUES ('ann')", "CREATE VIEW taken AS SELECT * FROM seats", *{definitions}]:
        run(sql)

@pytest.mark.parametrize("how", {hows})
def test_full(how):
    run("DELETE FROM seats"), redis.flushall(), cache.clear()
    assert [app.test_client().post(f"/{{how}}/{{person}}").status_code for person in ("ann", "bob")] == [201, 400]
"""
SQLITE_DEFINITIONS = ["CREATE TRIGGER t AFTER INSERT ON tallied BEGIN INSERT INTO tally VALUES (''); END"]
POSTGRES_DEFINITIONS = [
    "CREATE FUNCTION is_full() RETURNS bool LANGUAGE sql AS 'SELECT EXISTS (SELECT FROM seats)'",
    "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO tally VALUES (1); RETURN NEW; END'",
    "CREATE TRIGGER t AFTER INSERT ON tallied FOR EACH ROW EXECUTE FUNCTION f()",
]


@pytest.mark.parametrize("driver", ["sqlite3", "psycopg"])
def test_refusal_is_overlapped_only_if_the_write_may_have_caused_it(tmp_path, driver, request):
    if driver == "sqlite3":
        address, definitions, causes = "hall.db", SQLITE_DEFINITIONS, ["redis", "pipeline", "cache", "update"]
    else:
        address, definitions, causes = request.getfixturevalue("postgres_url"), POSTGRES_DEFINITIONS, ["function"]
    causes += ["table", "view", "trigger"]
    tests = HALL_TESTS.format(definitions=definitions, hows=["invalid", "unread", *causes])
    checked = check(tmp_path, "-s", hall=HALL.format(driver=driver, address=address), test_hall=tests)
    assert re.findall(r"overlapped /(\w+)/bob", checked.output) == causes, checked


WITHOUT_A_QUERY = """
import functools
from fastapi import Depends, FastAPI, HTTPException
from sqlalchemy import Column, ForeignKey, Integer, String, Table, UniqueConstraint, create_engine, select
from sqlalchemy.orm import declarative_base, relationship, sessionmaker

Base, app = declarative_base(), FastAPI()
Session = sessionmaker(create_engine("sqlite:///show.db"), expire_on_commit=False)

class Guest(Base):
    __tablename__ = "guest"
    name = Column(String, primary_key=True)

columns = Column("show", ForeignKey("show.id")), Column("guest", ForeignKey("guest.name"))
seat = Table("seat", Base.metadata, *columns, UniqueConstraint("guest", sqlite_on_conflict="IGNORE"))

class Show(Base):
    __tablename__ = "show"
    id = Column(Integer, primary_key=True)
    host = Column(String)
    guests = relationship(Guest, secondary=seat)

def session(): ...
def current_show(): ...

@functools.cache
def seated():
    with Session() as db:
        return set(db.scalars(select(seat.c.guest)))

@app.post("/row/{name}")
def row(name, db=Depends(session), show=Depends(current_show)):
    if show.host not in (None, name):
        raise HTTPException(400)
    show.host = name
    db.commit()

@app.post("/collection/{name}")
def collection(name, db=Depends(session), show=Depends(current_show)):
    if any(guest.name != name for guest in show.guests):
        raise HTTPException(400)
    show.guests = [db.get(Guest, name)]
    db.commit()

@app.post("/variable/{name}")
def variable(name, db=Depends(session)):
    if seated() - {name}:
        raise HTTPException(409)
    db.execute(seat.insert().values(show=1, guest=name))
    db.commit()
    seated().add(name)
"""

WITHOUT_A_QUERY_TESTS = """
import pytest
from fastapi.testclient import TestClient
from show import *

@pytest.mark.parametrize("how", ["row", "collection", "variable"])
def test_full(how):
    with Session() as db:
        Base.metadata.drop_all(db.bind), Base.metadata.create_all(db.bind)
        show = Show(id=1, guests=[])
        db.add_all([show, Guest(name="ann"), Guest(name="bob")])
        db.commit()
        app.dependency_overrides = {session: lambda: db, current_show: lambda: show}
        assert [TestClient(app).post(f"/{how}/{name}").is_success for name in ("ann", "bob")] == [True, False]
"""


def test_race_is_found_although_the_refusal_ran_no_query(tmp_path):
    checked = check(tmp_path, show=WITHOUT_A_QUERY, test_show=WITHOUT_A_QUERY_TESTS)
    raced = re.findall(r"^error: .* in POST /(\w+)/\S+ and POST", checked.output, re.MULTILINE)
    assert sorted(raced) == ["collection", "row", "variable"], checked


def test_race_is_found_although_the_refusal_looks_like_invalid_input(tmp_path):
    show = WITHOUT_A_QUERY.replace("409", "400")
    tests = WITHOUT_A_QUERY_TESTS.replace('"row", "collection", ', "").replace("db.commit()", "db.commit(), db.close()")
    checked = check(tmp_path, show=show, test_show=tests)
    assert checked.status == 1 and "invalid input" not in checked.output, checked
    assert re.search(r"error: .* in POST /variable/\S+ and POST", checked.output), checked


SAMPLED = """
import sqlite3
from contextlib import closing

import django.http, django.test, django.urls, fastapi.testclient, flask, httpx, pytest, webtest
from django.conf import settings
from palm.testing.suite_check.scheduler import Scheduler

Scheduler._plan_single = Scheduler._plan_pair = lambda self, request: None
Scheduler._plan_last_seat = lambda self, winner, loser, is_sample: print("overlapped", loser.path)

def answer(status: int, text: str):
    if status == 201:
        with closing(sqlite3.connect("seats.db")) as db, db:
            db.execute("CREATE TABLE IF NOT EXISTS seats (person)")
            db.execute("INSERT INTO seats VALUES (1)")
    return text, status

def view(request, status, text):
    return django.http.HttpResponse(answer(status, text)[0], status=status)

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test")
urlpatterns = [django.urls.path("django/<int:status>/<text>", view)]
wsgi, asgi = flask.Flask(__name__), fastapi.FastAPI()
for name in "flask", "webtest", "httpx":
    wsgi.post(f"/{name}/<int:status>/<text>")(answer)
asgi.post("/asgi/{status}/{text}")(lambda status, text: fastapi.Response(*answer(int(status), text)))

POST = {
    "flask": wsgi.test_client().post,
    "webtest": lambda path: webtest.TestApp(wsgi).post(path, status="*"),
    "httpx": httpx.Client(transport=httpx.WSGITransport(wsgi), base_url="http://testserver").post,
    "asgi": fastapi.testclient.TestClient(asgi).post,
    "django": django.test.Client().post,
}

@pytest.mark.parametrize("refusal", ["400/a", "400/a", "422/a", "400/a", "400/b", "400/c"])
@pytest.mark.parametrize("client", POST)
def test_refused(client, refusal):
    POST[client](f"/{client}/201/ok")
    assert POST[client](f"/{client}/{refusal}").text == refusal[-1]
"""


def test_three_different_refusals_of_invalid_input_are_replayed_and_the_others_on_request(tmp_path):
    usual = check(tmp_path, "-s", test_sampled=SAMPLED)
    for client in "flask", "webtest", "httpx", "asgi", "django":
        assert re.findall(rf"overlapped /{client}/(\S+)", usual.output) == ["400/a", "422/a", "400/b"], usual
    assert "30 passed" in usual.output and "\n15 refused requests looked like invalid input" in usual.output, usual
    assert check(tmp_path, "-s --palm-every-request").output.count("overlapped /") == 30


DOWNLOAD = """
import flask
from werkzeug.test import create_environ

def test_download_is_lazy():
    app, chunks = flask.Flask(__name__), iter([b"a", b"b"])
    app.post("/export")(lambda: flask.Response(chunks, headers={"Content-Length": "2"}))
    app(create_environ("/export", method="POST"), lambda *args: None)
    assert list(chunks) == [b"a", b"b"]
"""


def test_download_is_not_read_before_its_caller_reads_it(tmp_path):
    checked = check(tmp_path, test_download=DOWNLOAD)
    assert "1 passed" in checked.output, checked

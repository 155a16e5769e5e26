"""The notes in pytest's summary about the things that a passing web test has not shown."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3

import psycopg
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI

from palm.testing import Simulation, explore
from palm.testing.notes import take_notes_with_examples
from tests.support.tools import require
from tests.support.users_project import command

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")


@pytest.fixture(params=["plain", "explored"])
def notes_of(request):
    def run(test):
        take_notes_with_examples()
        if request.param == "explored":
            explore(budget_s=0.001, faults=["kill", "refuse"])(test)()
        else:
            with Simulation() as sim:
                test(sim)
        return "\n".join(f"{text} ({example})" for text, example in take_notes_with_examples().items())

    return run


def answering(folder):
    def app(environ, start_response):
        if environ["REQUEST_METHOD"] == "POST":
            (folder / "form").touch()
        start_response(f"{environ['PATH_INFO'][1:]} Reason", [])
        return []

    return app


@pytest.mark.parametrize(
    ("requests", "statuses"),
    [("GET:404 POST:400 GET:400", "400, 404"), ("GET:301", "301"), ("GET:400 GET:200", ""), ("POST:302", ""), ("", "")],
)
def test_the_statuses_are_given_if_no_request_succeeded(notes_of, requests, statuses):
    def test(sim):
        client = sim.serve_web(answering(sim.folder)).client()
        for request in requests.split():
            client.request(*request.split(":"))

    expected = f"no request succeeded, even without faults: web only answered with status {statuses} ()"
    assert notes_of(test) == (expected if statuses else "")


@pytest.mark.parametrize(
    ("instances", "realistic", "is_noted"), [(2, False, True), (1, False, False), (2, True, False)]
)
def test_turns_are_noted_only_for_several_processes_without_the_option(notes_of, instances, realistic, is_noted):
    def test(sim):
        sim.serve_web(answering(sim.folder), instances=instances, realistic=realistic).client().get("/200")

    assert ("requests took turns" in notes_of(test)) == is_noted


def create_shop(connect, scope):
    shop = FastAPI()
    with contextlib.closing(connect()) as db:
        db.execute("CREATE TABLE items (name text)")
        db.commit()

    def get_db():
        with contextlib.closing(connect()) as db:
            yield db
            db.commit()

    database = Depends(get_db, scope=scope)
    shop.post("/items")(lambda db=database: bool(db.execute("INSERT INTO items VALUES ('rope')")))
    shop.get("/items")(lambda db=database: db.execute("SELECT * FROM items").fetchall())
    return shop


@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres", marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("method", "scope", "realistic", "is_noted"),
    [
        ("POST", "request", False, True),
        ("GET", "request", False, False),
        ("POST", "function", False, False),
        ("POST", "request", True, False),
    ],
)
def test_a_commit_after_the_response_is_named(notes_of, database, method, scope, realistic, is_noted):
    if database == "postgres":
        require("postgres")

    def test(sim):
        url = sim.postgres() if database == "postgres" else ""

        def connect():
            return psycopg.connect(url) if url else sqlite3.connect(sim.folder / "db", check_same_thread=False)

        sim.serve_web(create_shop(connect, scope), realistic=realistic).client().request(method, "/items")

    notes = notes_of(test)
    assert bool(notes) == is_noted
    assert not notes or ("at test_summary.py:" in notes and "realistic=True to serve_web (POST /items)" in notes)


def test_a_handler_that_outlasts_the_test_is_named(notes_of):
    def test(sim):
        app = FastAPI()

        @app.post("/watch")
        async def watch(tasks: BackgroundTasks):
            tasks.add_task(asyncio.sleep, 1e6)

        sim.serve_web(app, realistic=True).client().post("/watch")

    assert notes_of(test).endswith("its end was not checked (POST /watch)")


PROJECT = """
import pytest

@pytest.mark.parametrize("path", ["/a", "/b"])
def test_order(sim, path):
    def app(environ, start_response):
        start_response("200 OK", [])
        class Body(list):
            def close(self):
                (sim.folder / "order").touch()
        return Body()
    sim.serve_web(app).client().post(path)
"""


def test_one_line_that_writes_late_gets_one_note_for_all_requests(tmp_path):
    (tmp_path / "test_shop.py").write_text(PROJECT)
    output = command(tmp_path, "pytest -o filterwarnings=error").stdout
    [note] = [line for line in output.splitlines() if line.startswith("note: ")]
    assert note.startswith("note: a request wrote after its response at test_shop.py:10")
    assert note.endswith("(POST /a in test_shop.py::test_order[/a] and 1 more)") and "2 passed" in output

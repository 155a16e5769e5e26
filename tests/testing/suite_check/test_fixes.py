"""A correct fix is no error, its near twins stay errors, and the report leads from the one to the other.

Each project in `twins/` has one view for each case, whose docstring has the verdict and some words of the report.
"""

from __future__ import annotations

import ast
import re
import shlex
from pathlib import Path

import pytest

from palm.testing.suite_check.commands import kept_options
from tests.support.users_project import command
from tests.testing.suite_check.projects import SHOP, SHOP_TESTS, check, write

TWINS = Path(__file__).with_name("twins")


@pytest.mark.parametrize(
    ("arguments", "tests", "kept"),
    [
        ("-q shop --ds=shop.ci -c ci.ini --palm-check", "shop", "--ds=shop.ci -c ci.ini"),
        ("shop --cov shop -x", "shop", "--cov shop -x"),
        ("--cov shop -x shop", "shop", "--cov shop -x"),
        ("--palm-accept a:b --palm-accept-all --palm-check-budget=1 --junitxml out.xml --lf -m db", "", "-m db"),
        ("-v 2 club --settings club.ci --testrunner=a.B", "club", "--settings club.ci"),
        ("--db postgresql://ann:hunter@db/shop", "", "--db postgresql://ann:PASSWORD@db/shop"),
    ],
)
def test_replay_command_keeps_the_options_that_may_carry_settings(arguments, tests, kept):
    assert kept_options(arguments.split(), tests.split()) == kept.split()


def mismatches(folder, project, **modules):
    """Check a project, and return the reports that differ from their views' docstrings."""
    source = (TWINS / f"{project}.txt").read_text()
    app, tests = source.split("# -- tests\n")
    views = [node for node in ast.parse(app).body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    cases = {view.name: ast.get_docstring(view) for view in views if ast.get_docstring(view)}
    found = check(folder, shop=app, test_shop=f"VIEWS = {list(cases)}\n{tests}", **modules)
    assert f"Checked {len(cases)} of {len(cases)} " in found.summary, found
    reports = re.findall(r"(?m)^(?:error|question): .*\n(?:  .*\n)+", found.output)
    wrong = []
    for name, expected in cases.items():
        verdict, *phrases = expected.split(" | ")
        own = [" ".join(report.split()) for report in reports if f"[{name}])" in report]
        text = " ".join(own)
        has_phrases = all(phrase[4:] not in text if phrase.startswith("NOT ") else phrase in text for phrase in phrases)
        if ([report.partition(" in ")[0] for report in own] or ["nothing"]) != [verdict] or not has_phrases:
            wrong.append(f"{name}: expected {expected}, but got: {text}")
    return "\n\n".join(wrong)


@pytest.mark.parametrize("project", ["django_locks", "django_repeats", "mocked_locks", "plain_sql", "async_sqlalchemy"])
def test_each_view_gets_its_verdict_and_advice(tmp_path, project):
    wrong = mismatches(tmp_path, project, models=(TWINS / "django_models.txt").read_text())

    assert not wrong, wrong


def test_advice_on_postgresql_knows_the_real_locks_and_results(tmp_path, postgres_url):
    wrong = mismatches(tmp_path, "postgres", address=f"URL = {postgres_url!r}")

    assert not wrong, wrong


def test_two_different_requests_must_lock_the_same_row(tmp_path):
    app = """
        from models import *

        @atomic
        def add_coin(request, seat, column):
            Seat.objects.select_for_update().filter(**{column: seat}).exists()
            Jar.objects.update(coins=Jar.objects.get().coins + 1)
            return HttpResponse()

        urlpatterns = [path(f"{name}/<column>/<seat>", add_coin) for name in ("same", "other")]
    """
    tests = """
        from django.test import Client
        from shop import Seat, tables

        def test_one_row_through_two_queries():
            Client().post("/same/id/1"), Client().post("/same/id__lt/2")

        def test_two_rows():
            Seat.objects.create()
            Client().post("/other/id/1"), Client().post("/other/id/2")
    """

    found = check(tmp_path, shop=app, test_shop=tests, models=(TWINS / "django_models.txt").read_text())

    assert found.titles == [
        "error: new 500 in POST /other/<column>/<seat> and POST /other/<column>/<seat>",
        "question: disabled lock in POST /other/<column>/<seat>",
    ], found
    assert "/same/" not in found.output.partition("\nerror: ")[2].partition("\n\n")[0]


def test_double_success_stays_an_error_if_it_charges_twice_or_has_two_claimants(tmp_path):
    views = """
@app.post("/seat/<person>")
@app.post("/pay")
def book(person="ann"):
    if run("SELECT 1 FROM seats"):
        return "", 409
    run("INSERT OR IGNORE INTO seats VALUES (1, ?)", person)
    if request.path == "/pay":
        app.gateway.charge(5)
    return ""

@app.put("/hand-over/<person>")
def hand_over(person):
    if not run("SELECT 1 FROM seats WHERE owner_name = ?", person):
        return "", 404
    run("UPDATE seats SET owner_name = ?", request.json["to"])
    return ""
"""
    tests = """
        from unittest.mock import Mock
        from shop import app, run

        app.gateway, client = Mock(), app.test_client()

        def setup_function():
            run("DROP TABLE IF EXISTS seats")
            run("CREATE TABLE seats (id INTEGER PRIMARY KEY, owner_name)")

        def test_pay():
            client.post("/pay")

        def test_seat():
            client.post("/seat/ann"), client.post("/seat/bob")

        def test_hand_over():
            run("INSERT INTO seats VALUES (1, 'ann')")
            client.put("/hand-over/ann", json={"to": "bob"})
    """

    found = check(tmp_path, shop=SHOP + views, test_shop=tests)

    assert found.titles == [
        "error: double success in POST /pay",
        "error: double success in PUT /hand-over/<person>",
        "question: ignored duplicate in POST /seat/<person>",
    ], found
    assert "The same cause also affects POST /seat/<person>." in found.text


REPOSITORY = """
def load():
    return db().execute("SELECT count FROM stock").fetchall()[0][0]

def save(count):
    db().execute("UPDATE stock SET count = ?", [count])

def db():
    return sqlite3.connect("shop.db", isolation_level=None)

@app.post("/add")
def add():
    count = load()
    save(count + 1)
    return ""

@app.post("/double")
def double():
    save(load() * 2)
    return ""

@app.post("/locked")
def locked():
    with closing(db()) as own, own:
        own.execute("BEGIN")
        own.execute("SELECT * FROM stock").fetchall()
        own.execute("UPDATE stock SET count = count + 1")
        own.execute("COMMIT")
    return ""
"""
REPOSITORY_TESTS = f"""{SHOP_TESTS}
@pytest.mark.parametrize("path", ["/add", "/double", "/locked"])
def test_take(path):
    app.test_client().post(path)
"""


def test_ids_name_the_callers_of_a_repository(tmp_path):
    first = check(tmp_path, "--palm-accept shop.add:stock:race", shop=SHOP + REPOSITORY, test_shop=REPOSITORY_TESTS)

    ids = re.findall(r"--palm-accept (\S+)", first.output)
    assert ids == ["shop.double:stock:race", "shop.locked:database-locked:new-500"], first
    second = check(tmp_path, " ".join(f"--palm-accept {id}" for id in ["shop.add:stock:race", *ids]))
    assert second.status == 0, second


def test_race_with_two_outcomes_is_explained_once_and_all_its_ids_are_printed(tmp_path):
    view = """
@app.post("/sell")
def sell():
    count = run("SELECT count FROM stock")
    assert run("UPDATE stock SET item = 'sold' RETURNING count") == count
    run("UPDATE stock SET count = ?", count - 1)
    return ""
"""
    tests = f"{SHOP_TESTS}\ndef test_take():\n    app.test_client().post('/sell')"

    found = check(tmp_path, shop=SHOP + view, test_shop=tests)

    assert found.titles == ["error: race in POST /sell"], found
    assert "`AssertionError` was raised at shop.py:" in found.text
    assert check(tmp_path, " ".join(re.findall(r"--palm-accept \S+", found.output))).status == 0


def test_printed_command_repeats_a_finding_that_needs_an_option(tmp_path):
    write(tmp_path, conftest="def pytest_addoption(parser): parser.addoption('--shop', required=True)")
    found = check(tmp_path, shlex.join(["--shop=main street", "."]), shop=SHOP, test_shop=SHOP_TESTS)

    [replay] = re.findall(r"replay: (.*)", found.output)

    assert found.titles[0] in command(tmp_path, replay).stdout

"""The output and the exit status of `pytest --palm-check`."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.support.users_project import ROOT, command
from tests.testing.suite_check.projects import SHOP, SHOP_TESTS, check, write


def test_lost_update_is_reported_with_its_rows_lines_and_a_command_that_repeats_it(tmp_path):
    found = check(tmp_path, shop=SHOP, test_shop=SHOP_TESTS)

    assert found.status == 1
    without_code = re.sub(r" \(`.*?`\)", "", found.text)
    [shown] = re.findall(r"```text\n(error: race .*?)```", (ROOT / "docs/suite-check.md").read_text(), re.DOTALL)
    assert [line for line in shown.splitlines() if line.strip() not in without_code] == []
    assert "SET n = n - 1" in found.text
    [replay] = re.findall(r"replay: (.*)", found.output)
    steps = command(tmp_path, replay).stdout
    assert re.findall(r"(web\[\d\]) .* (SELECT|UPDATE) ", steps.partition("time  ")[2]) == [
        ("web[0]", "SELECT"),
        ("web[0]", "UPDATE"),
        ("web[1]", "SELECT"),
        ("web[1]", "UPDATE"),
    ]


def test_accepted_finding_passes_after_its_lines_have_moved(tmp_path):
    [id] = re.findall(r"--palm-accept (\S+)", check(tmp_path, shop=SHOP, test_shop=SHOP_TESTS).output)
    assert check(tmp_path, f"--palm-accept {id}").status == 0

    later = check(tmp_path, shop=f"# a new line\n{SHOP}")

    assert (later.status, later.summary) == (
        0,
        "0 errors, 0 questions, 1 accepted. Checked 1 of 1 endpoint that wrote.",
    )


def test_report_has_no_password_token_or_cookie(tmp_path):
    secrets = ["hunter", "letmein", "Zx81kQ0pLm3vB7aa", "opensesame", "4711999", "swordfish"]
    app = (
        SHOP
        + """
@app.post("/invitations/<token>")
def join(token):
    values = request.json["password"], token, request.cookies["sid"], request.authorization.token, request.json["pin"]
    if not run("SELECT 1 FROM users WHERE a = ?", values[0]):
        run("INSERT INTO users VALUES (?, ?, ?, ?, %d, '%s')" % (values[4], KEY), *values[:4])
    return ""

KEY = "swordfish"
"""
    )
    tests = """
from shop import app, run

def test_join():
    run("CREATE TABLE users (a, b, c, d, e, api_key)")
    web = app.test_client()
    web.set_cookie("sid", "letmein")
    headers = {"Authorization": "Bearer opensesame"}
    web.post("/invitations/Zx81kQ0pLm3vB7aa", json={"password": "hunter", "pin": 4711999}, headers=headers)
"""

    found = check(tmp_path, "--palm-steps", shop=app, test_shop=tests)

    assert found.titles == ["error: race in POST /invitations/<token>"]
    assert [secret for secret in secrets if secret in found.output] == []


def test_cause_in_a_middleware_appears_once_and_hides_no_race_of_a_view(tmp_path):
    app = (
        SHOP
        + """
@app.before_request
def note_visitor():
    if not run("SELECT 1 FROM visitors"):
        run("INSERT INTO visitors VALUES ('ann')")

@app.get("/about")
def about():
    return ""

@app.get("/help")
def help():
    return ""
"""
    )
    tests = (
        SHOP_TESTS.replace("def test_take", "def take")
        + """
@pytest.fixture(autouse=True)
def visitors():
    run("DROP TABLE IF EXISTS visitors")
    run("CREATE TABLE visitors (name)")

@pytest.mark.parametrize("path", ["/about", "/help"])
def test_page(path):
    app.test_client().get(path)

def test_take():
    take()
"""
    )

    found = check(tmp_path, shop=app, test_shop=tests)

    assert found.titles == ["error: race in GET /about", "error: race in POST /stock/<item>/take"]
    assert "The same cause also affects GET /help" in found.text


def test_command_fails_if_no_request_wrote(tmp_path):
    found = check(tmp_path, test_nothing="def test_sum(): assert 1 + 1 == 2")

    assert found.status == 1
    assert "No request wrote to a database." in found.output


def test_other_database_is_named_as_the_reason(tmp_path):
    app = """
        import flask, sqlalchemy
        app, engine = flask.Flask(__name__), sqlalchemy.create_engine("sqlite:///shop.db")

        @app.post("/orders")
        def order():
            with engine.begin() as db:
                db.execute(sqlalchemy.text("CREATE TABLE orders (n)"))
                db.execute(sqlalchemy.text("INSERT INTO orders VALUES (1)"))
            return ""

        engine.dialect.name, engine.dialect.driver = "mysql", "mysqldb"
    """

    found = check(tmp_path, shop=app, test_shop="import shop\ndef test_order(): shop.app.test_client().post('/orders')")

    assert found.status == 1
    assert "not checked: POST /orders: it writes to mysql+mysqldb, which is not supported" in found.output


def test_spent_budget_is_the_reason_for_the_endpoints_after_it(tmp_path):
    app = SHOP + "\n@app.post('/clear')\ndef clear():\n    return run('DELETE FROM stock') or ''\n"
    tests = SHOP_TESTS + "\ndef test_clear():\n    app.test_client().post('/clear')\n"

    found = check(tmp_path, "--palm-check-budget 0.001", shop=app, test_shop=tests)

    assert "not checked: POST /clear: the budget was spent" in found.output
    assert found.summary.endswith("Checked 1 of 2 endpoints that wrote.")


def test_workers_of_xdist_share_one_report(tmp_path):
    tests = SHOP_TESTS.replace("def test_take()", "@pytest.mark.parametrize('n', range(4))\ndef test_take(n)")
    app = SHOP.replace('"shop.db"', '__import__("os").environ["PYTEST_XDIST_WORKER"]')

    found = check(tmp_path, "-p xdist.plugin -n 2", shop=app, test_shop=tests)

    assert (found.status, found.summary) == (1, "1 error, 0 questions. Checked 1 of 1 endpoint that wrote.")


@pytest.mark.parametrize("options", ["--palm-steps", "--palm-check --palm-check-budget 0"])
def test_wrong_options_are_refused(tmp_path, options):
    done = command(tmp_path, f"pytest {options}")

    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "--palm-check" in done.stderr


def test_nothing_is_loaded_or_patched_without_the_option(tmp_path):
    tests = """
        import sqlite3, sys

        def test_untouched():
            assert type(sqlite3.connect(":memory:")) is sqlite3.Connection
            assert [name for name in sys.modules if name.startswith(("palm.testing", "palm.sim"))] == []
    """
    write(tmp_path, test_untouched=tests)
    variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)}
    program = [sys.executable, "-m", "pytest", "-p", "palm.pytest_plugin"]

    done = subprocess.run(program, cwd=tmp_path, env=variables, capture_output=True, text=True)

    assert "1 passed" in done.stdout, done.stdout


def test_steps_hide_a_password_that_is_written_back_unchanged(tmp_path):
    app = SHOP.replace(
        'count = ? WHERE item = ?", left - 1,', 'count = ?, password = ? WHERE item = ?", left - 1, old,'
    )
    app = app.replace("    left =", "    old = run('SELECT password FROM stock')\n    left =")
    tests = SHOP_TESTS.replace("5 AS count", "5 AS count, 'swordfish' AS password")
    tests = tests.replace(
        "CREATE TABLE stock AS", 'CREATE TABLE stock (item PRIMARY KEY, count, password)")\n    run("INSERT INTO stock'
    )

    found = check(tmp_path, "--palm-steps", shop=app, test_shop=tests)

    assert "password = ?" in found.output and "swordfish" not in found.output, found


def test_writes_while_a_body_is_read_or_closed_are_reported_as_unchecked(tmp_path):
    views = """
def rows(sql):
    yield "header"
    run(sql)
    yield "row"

@app.get("/export")
def export():
    return rows("UPDATE stock SET count = 0")

@app.get("/list")
def list_stock():
    return rows("SELECT * FROM stock")

@app.get("/download")
def download():
    response = app.make_response("file")
    response.call_on_close(lambda: run("UPDATE stock SET count = 1"))
    return response
"""
    tests = """
def test_bodies():
    assert app.test_client().get("/export").text == app.test_client().get("/list").text == "headerrow"
    app.test_client().get("/download").close()
    assert run("SELECT count FROM stock") == 1
"""

    found = check(tmp_path, "-k bodies", shop=SHOP + views, test_shop=SHOP_TESTS + tests)

    assert "not checked: GET /export: it writes while its response's body is read or closed" in found.text
    assert "not checked: GET /download: it writes while" in found.text
    assert "/list" not in found.text

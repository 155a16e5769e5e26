"""The verdict for each kind of outcome, and a model that judges generated endpoints with plain Python."""

from __future__ import annotations

import random
import re
from itertools import product

import pytest

from tests.support.examples import seeds
from tests.testing.suite_check.projects import SHOP, check

VIEWS = """
import secrets, uuid

@app.post("/users")
def sign_up():
    if run("SELECT 1 FROM users"):
        return "", 400
    run("INSERT INTO users VALUES (?, 'ann', CURRENT_TIMESTAMP)", str(uuid.uuid4()))
    return "", 201

@app.post("/members")
def join():
    if run("SELECT 1 FROM users"):
        return "", 400
    try:
        run("INSERT INTO users VALUES (?, 'ann', CURRENT_TIMESTAMP)", secrets.token_urlsafe())
    except sqlite3.IntegrityError:
        return "", 409
    return "", 201

@app.post("/coupon")
def redeem():
    if run("SELECT is_used FROM coupons"):
        return "", 410
    run("UPDATE coupons SET is_used = 1")
    return ""

@app.route("/drafts", methods=["DELETE", "POST"])
def discard():
    if not run("SELECT 1 FROM drafts"):
        return "", 404
    run("DELETE FROM drafts")
    return "", 204

@app.put("/title")
def retitle():
    if run("SELECT title FROM drafts") != "new":
        run("INSERT INTO drafts_version VALUES ('new')")
        run("INSERT INTO `transaction` VALUES (CURRENT_TIMESTAMP)")
        run("UPDATE drafts SET title = 'new'")
    return ""

@app.post("/orders")
def order():
    key = run("INSERT INTO orders (token) VALUES (?) RETURNING id", secrets.token_hex())
    run("INSERT INTO lines (order_id) VALUES (?)", key)
    return "", 201

@app.post("/payments")
def pay():
    if not run("UPDATE coupons SET is_used = 1 WHERE NOT is_used RETURNING 1"):
        return "", 409
    run("INSERT INTO ledger VALUES (7)")
    return ""

@app.put("/profile/<column>")
def edit(column):
    profile = {name: run(f"SELECT {name} FROM profiles") for name in ("name", "city")} | {column: "new"}
    run("UPDATE profiles SET name = ?, city = ?", *profile.values())
    return ""
"""

TESTS = """
import os, pytest
from shop import app, run

@pytest.fixture(autouse=True)
def tables():
    if os.path.exists("shop.db"):
        os.remove("shop.db")
    for table in TABLES:
        run(f"CREATE TABLE {table}")

@pytest.mark.parametrize("requests", REQUESTS)
def test_request(requests):
    for method, path in map(str.split, requests.split(", ")):
        assert app.test_client().open(path, method=method).status_code < 300
"""

TABLES = [
    "users (id PRIMARY KEY, name UNIQUE, at)",
    "coupons AS SELECT 0 AS is_used",
    "drafts AS SELECT 'old' AS title",
    "drafts_version (title)",
    "`transaction` (at)",
    "orders (id INTEGER PRIMARY KEY, token)",
    "lines (id INTEGER PRIMARY KEY, order_id REFERENCES orders)",
    "ledger (amount)",
    "profiles AS SELECT 'old' AS name, 'old' AS city",
]


def check_requests(folder, app, tables, requests):
    return check(folder, shop=app, test_shop=f"TABLES = {tables}\nREQUESTS = {requests}\n{TESTS}")


def test_errors_fail_the_command_and_wrong_data_comes_first(tmp_path):
    found = check_requests(
        tmp_path, SHOP + VIEWS, TABLES, ["POST /users", "POST /coupon", "PUT /profile/name, PUT /profile/city"]
    )

    assert found.status == 1
    assert found.titles == [
        "error: race in PUT /profile/<column> and PUT /profile/<column>",
        "error: double success in POST /coupon",
        "error: new 500 in POST /users",
    ]
    assert "get 500 (IntegrityError) and 201. One after the other, they get 201 and 400." in found.text


def test_each_race_is_blamed_on_its_own_lines_although_a_rate_limiter_races_too(tmp_path):
    view = """
@app.post("/invitations")
def invite():
    used = run("SELECT used FROM limits")
    run("UPDATE limits SET used = ?", used + 1)
    if not run("SELECT 1 FROM users"):
        run("SELECT used FROM limits")
        run("INSERT INTO users VALUES (1, 'ann', 0)")
    return ""
"""

    found = check_requests(tmp_path, SHOP + view, [*TABLES, "limits AS SELECT 0 AS used"], ["POST /invitations"])

    blamed = re.findall(r'read at \S+ \(`.*?run\("(.*?)".*? wrote at \S+ \(`run\("(\w+)', found.text)
    assert sorted(blamed) == [("SELECT 1 FROM users", "INSERT"), ("SELECT used FROM limits", "UPDATE")], found


def test_one_stale_read_is_one_finding_although_two_functions_write(tmp_path):
    view = """
def add_line():
    run("INSERT INTO lines (order_id) VALUES (1)")

@app.post("/carts")
def open_cart():
    if not run("SELECT 1 FROM ledger"):
        add_line()
        run("INSERT INTO ledger VALUES (1)")
    return ""
"""

    assert check_requests(tmp_path, SHOP + view, TABLES, ["POST /carts"]).titles == ["error: race in POST /carts"]


def test_questions_and_harmless_overlaps_pass(tmp_path):
    harmless = ["POST /members", "DELETE /drafts", "POST /orders"]

    found = check_requests(tmp_path, SHOP + VIEWS, TABLES, [*harmless, "POST /drafts", "POST /payments", "PUT /title"])

    assert found.status == 0
    assert found.titles == [
        "question: double deletion in POST /drafts",
        "question: lost write in POST /payments",
        "question: history race in PUT /title",
    ]
    assert "missing: new row in ledger: amount=7" in found.output
    assert found.summary.endswith("Checked 6 of 6 endpoints that wrote.")


def test_table_of_migrations_does_not_turn_transactions_into_history(tmp_path):
    view = """
@app.post("/charge")
def charge():
    if not run("SELECT count(*) FROM `transaction`"):
        run("INSERT INTO `transaction` VALUES (500)")
    return ""
"""

    found = check_requests(tmp_path, SHOP + view, ["`transaction` (cents)", "schema_version (n)"], ["POST /charge"])

    assert found.titles == ["error: race in POST /charge"], found


# -- the model ---------------------------------------------------------------------------------------------------------

OPERATIONS = {
    "read": "seen = run('SELECT {cell} FROM {table}')",
    "store": "run('UPDATE {table} SET {cell} = ?', seen + 1)",
    "add": "run('UPDATE {table} SET {cell} = {cell} + 1')",
    "refuse": "if seen: return '', 409",
}
ENDPOINTS = 6


def generate(generator):
    """Return a handler of at most four statements, of which one or more write."""
    while True:
        handler = generator.choices(list(product(OPERATIONS, "ab")), weights=[3, 3, 2, 2, 1, 1, 1, 1], k=4)
        if any(serial_outcome(handler, 1)[1]):
            return handler


def execute(handler, cells):
    """Run a handler on a dict. Yields before each statement, and returns the status."""
    seen = 0
    for operation, cell in handler:
        if operation == "refuse":
            if seen:
                return 409
            continue
        yield
        if operation == "read":
            seen = cells[cell]
        else:
            cells[cell] = (seen if operation == "store" else cells[cell]) + 1
    return 200


def finish(running):
    try:
        while True:
            next(running)
    except StopIteration as stop:
        return stop.value


def serial_outcome(handler, requests):
    cells = {"a": 0, "b": 0}
    return sorted(finish(execute(handler, cells)) for _ in range(requests)), tuple(cells.values())


def has_race(handler):
    """Whether one request, run whole before some statement of the other, gives an outcome that is not allowed."""
    statuses, once = serial_outcome(handler, 1)
    allowed = [serial_outcome(handler, 2), ([*statuses, 409], once), ([409, 409], (0, 0))]
    for held_before in range(1, sum(1 for _ in execute(handler, {"a": 0, "b": 0})) + 1):
        cells = {"a": 0, "b": 0}
        first = execute(handler, cells)
        for _ in range(held_before):
            next(first)
        statuses = [finish(execute(handler, cells)), finish(first)]
        is_new = (sorted(statuses), tuple(cells.values())) not in allowed
        # Another refusal than serially, with the right rows, is only a question.
        has_right_rows = tuple(cells.values()) in [rows for _, rows in allowed[: 3 if 409 in statuses else 1]]
        if is_new and (not has_right_rows or 409 not in statuses):
            return True
    return False


@pytest.mark.model
@pytest.mark.parametrize("seed", seeds(12))
def test_generated_endpoint_is_an_error_exactly_if_an_overlap_is_not_serializable(tmp_path, seed):
    generator = random.Random(seed)
    handlers = [generate(generator) for _ in range(ENDPOINTS)]
    handlers = [handler for handler in handlers if serial_outcome(handler, 1)[0] == [200]]
    app = SHOP
    for number, handler in enumerate(handlers):
        lines = [OPERATIONS[operation].format(cell=cell, table=f"t{number}") for operation, cell in handler]
        app += "\n    ".join([f"@app.post('/v{number}')\ndef view_{number}():", "seen = 0", *lines, "return ''\n"])
    tables = [f"t{number} AS SELECT 0 AS a, 0 AS b" for number in range(len(handlers))]

    found = check_requests(tmp_path, app, tables, [f"POST /v{number}" for number in range(len(handlers))])

    reported = {title.rpartition(" ")[2] for title in found.titles if title.startswith("error")}
    assert reported == {f"/v{number}" for number, handler in enumerate(handlers) if has_race(handler)}, (app, found)
    assert f"Checked {len(handlers)} of {len(handlers)} " in found.summary

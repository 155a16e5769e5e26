"""Arguments are changed until they reach a function's branches, and what stays unreached is reported."""

import textwrap

import pytest

SERVER = """
import enum, sqlite3
from typing import Literal
import palm

LIMIT = 750

class Kind(enum.Enum):
    PLAIN, GOLD = "plain", "gold"

def prepare(sim):
    sqlite3.connect("app.db").executescript("CREATE TABLE t (a, b); INSERT INTO t VALUES (500, 500)")

class Shop(palm.RegisteredServer):
    @palm.rpc
    def act(self, {}) -> bool:
        db = sqlite3.connect("app.db", isolation_level=None)
{}
        return False
"""
RACE = """
    [(a,)] = db.execute("SELECT a FROM t")
    db.execute("UPDATE t SET a = ?", [a + 1])
"""
OVERDRAFT = """
[(balance,)] = db.execute("SELECT a FROM t")
if balance is None:
    return True
if amount <= balance:
    db.execute("UPDATE t SET a = a - ?", [amount])
    return True
"""
PARTIAL_UPDATE = """
row = dict(zip("ab", db.execute("SELECT a, b FROM t").fetchone()))
row.update(filter(lambda item: item[1], [("a", a), ("b", b)]))
db.execute("UPDATE t SET a = :a, b = :b", row)
"""


def long(*values, id):
    return pytest.param(*values, marks=pytest.mark.long, id=id)


@pytest.fixture
def check_act(check, tmp_path):
    def run(parameters, body, *arguments):
        (tmp_path / "server.py").write_text(SERVER.format(parameters, textwrap.indent(body, " " * 8)))
        done = check("server.py", "--setup", "server:prepare", "--json", "--only-required", *arguments)
        assert done.report, done.stderr
        return done.report

    return run


@pytest.mark.parametrize(
    ("parameters", "body"),
    [
        long("kind: Kind", f"if kind is Kind.GOLD:{RACE}", id="enum"),
        long("size: Literal[1, 7]", f"if size % 7 == 0:{RACE}", id="literal"),
        long("note: str | None = None", f"if note:{RACE}", id="optional"),
        long("event: str", f"if event == 'paid':{RACE}", id="compared text"),
        long("total: int", f"if total > LIMIT:{RACE}", id="compared number"),
        pytest.param("amount: int", OVERDRAFT, id="whole balance"),
        long("a: int = 0, b: int = 0", PARTIAL_UPDATE, id="partial update"),
    ],
)
def test_race_behind_a_particular_argument_is_found(check_act, parameters, body):
    assert "race" in [error["kind"] for error in check_act(parameters, body, "--max-runs=60")["errors"]]


@pytest.mark.long
@pytest.mark.parametrize("work", ["db.execute('UPDATE t SET a = 1')", "sum(n for n in range(count))"])
def test_number_that_exhausts_a_run_is_discarded(check_act, work):
    report = check_act("count: int", f"if count > 9_000_000:\n    return True\nfor _ in range(count):\n    {work}")
    assert (report["errors"], report["checked"]) == ([], ["act"])


def test_write_at_the_end_of_a_with_block_is_unreached_and_the_advice_keeps_the_examples(check_act):
    body = "with db:\n    if code.endswith('!'):\n        db.execute('DELETE FROM t')"
    report = check_act("code: str", body, "--call", "act", '{"code": "mine"}')
    assert report["not_checked"]["act"].startswith("no call reached")
    assert report["examples"]["act"].endswith("""'{"code": "mine"}' --call act '{"code": "..."}'""")


def test_branch_without_a_write_is_a_note(check_act):
    report = check_act("code: str", "if code.endswith('!'):\n    return True")
    assert (report["checked"], [line["code"] for line in report["notes"]["act"]]) == (["act"], ["return True"])


@pytest.mark.parametrize("arguments", [long([], id="check"), pytest.param(["--replay", "0"], id="replay")])
def test_reason_names_the_exception_if_every_call_raises(check_act, arguments):
    report = check_act("code: str", "raise KeyError('no such code')", "--call", "act", '{"code": "x"}', *arguments)
    assert report["not_checked"]["act"].startswith("every call raised, such as KeyError: 'no such code'")

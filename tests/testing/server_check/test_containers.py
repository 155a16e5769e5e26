"""Generated dicts differ in their keys, and generated lists reach the lengths that a function compares."""

import textwrap

import pytest

SERVER = """
import json, sqlite3
from dataclasses import dataclass
from datetime import date
from typing import Literal
import palm

LIMIT, ALLOWED = 20, ("theme", "language")

@dataclass
class Patch:
    fields: dict[str, int]

@dataclass
class Guest:
    name: str

def prepare(sim):
    sqlite3.connect("app.db").executescript("CREATE TABLE t (document); INSERT INTO t VALUES ('{{}}')")

class Shop(palm.RegisteredServer):
    @palm.rpc
    def act(self, {parameters}) -> None:
        db = sqlite3.connect("app.db", isolation_level=None)
        db.execute("{begin}")
        old = json.loads(db.execute("SELECT document FROM t").fetchone()[0])
{body}
        db.commit()
"""
SAVE = "db.execute('UPDATE t SET document = ?', [json.dumps({}, sort_keys=True)])"
MERGE = SAVE.format("old | changes")
REJECT_UNKNOWN_KEYS = "for key in changes:\n    if key not in ALLOWED:\n        raise ValueError(key)\n"
ADD_GUESTS = """
for name in {}:
    db.execute("UPDATE t SET document = json_set(document, '$.' || ?, 1)", [name])
"""
"""Each statement is atomic and idempotent, so calls race only for the limit."""
LIMITED = "if {}:\n    raise ValueError('full')" + ADD_GUESTS

MERGES = {
    "strings": ("changes: dict[str, str]", MERGE),
    "no hints": ("changes: dict", MERGE),
    "numbers": ("changes: dict[int, bool]", SAVE.format("old | {str(key): changes[key] for key in changes}")),
    "literals": ("changes: dict[Literal['x', 'size'], int]", MERGE),
    "field": ("patch: Patch", SAVE.format("old | patch.fields")),
    "optional": ("changes: dict[str, str] | None = None", f"if changes:\n    {MERGE}"),
    "compared keys": ("changes: dict[str, str]", REJECT_UNKNOWN_KEYS + MERGE),
}
LIMITS = {
    "sum": ("names: list[str]", LIMITED.format("len(old.keys() | names) > 30", "names")),
    "partly used": ("names: list[str]", LIMITED.format("len([*'123456', *(old.keys() | names)]) > LIMIT", "names")),
    "dates": ("days: list[date]", LIMITED.format("len(old.keys() | set(map(str, days))) > 40", "map(str, days)")),
    "records": (
        "guests: list[Guest]",
        LIMITED.format("len(old.keys() | {guest.name for guest in guests}) >= 15", "[guest.name for guest in guests]"),
    ),
    "branch": ("names: list[str]", "if len(names) == 40:\n    " + SAVE.format("{'count': old.get('count', 0) + 1}")),
}
CASES = MERGES | LIMITS


@pytest.fixture
def check_case(check, tmp_path):
    def run(name, *arguments, begin="SELECT 1"):
        parameters, body = CASES[name]
        source = SERVER.format(parameters=parameters, begin=begin, body=textwrap.indent(body, " " * 8))
        (tmp_path / "server.py").write_text(source)
        done = check("server.py", "--setup", "server:prepare", "--json", "--only-required", *arguments)
        assert done.report, done.stderr
        return done.report

    return run


@pytest.mark.sample("strings", "partly used")
@pytest.mark.parametrize("name", CASES)
def test_race_that_needs_other_keys_or_a_longer_list_is_found(check_case, name):
    assert "race" in [error["kind"] for error in check_case(name, "--max-runs=100")["errors"]]


@pytest.mark.long
@pytest.mark.parametrize("name", ["strings", "compared keys", "sum", "partly used"])
def test_same_function_passes_in_a_transaction(check_case, name):
    report = check_case(name, begin="BEGIN IMMEDIATE")
    assert (report["errors"], report["checked"]) == ([], ["act"])

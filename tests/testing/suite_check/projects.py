"""Writes a small project, and runs its tests with `--palm-check`."""

from __future__ import annotations

import re
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

from tests.support.users_project import command

SHOP = """
import sqlite3
from contextlib import closing

from flask import Flask, request

app = Flask(__name__)

def run(sql, *values):
    with closing(sqlite3.connect("shop.db")) as db, db:
        row = db.execute(sql, values).fetchone()
    return row and row[0]

@app.post("/stock/<item>/take")
def take(item):
    left = run("SELECT count FROM stock WHERE item = ?", item)
    run("UPDATE stock SET count = ? WHERE item = ?", left - 1, item)
    return "", 204
"""
"""A Flask application with a lost update."""

SHOP_TESTS = """
import pytest
from shop import app, run

@pytest.fixture(autouse=True)
def stock():
    run("DROP TABLE IF EXISTS stock")
    run("CREATE TABLE stock AS SELECT 'rope' AS item, 5 AS count")

def test_take():
    assert app.test_client().post("/stock/rope/take").status_code == 204
    assert run("SELECT count FROM stock") == 4
"""


class Checked(NamedTuple):
    status: int
    output: str

    @property
    def titles(self):
        """The first line of each finding, without the test's name."""
        return re.findall(r"^((?:error|question): .*) \(sent by ", self.output, re.MULTILINE)

    @property
    def summary(self):
        return self.output.strip().splitlines()[-1]

    @property
    def text(self):
        """The output without its line breaks, which depend on the length of names."""
        return " ".join(self.output.split())

    def __repr__(self):
        return f"exit status {self.status}\n{self.output}"


def write(folder: Path, **modules: str) -> None:
    for name, source in modules.items():
        (folder / f"{name}.py").write_text(dedent(source))


def check(folder: Path, options: str = "", **modules: str) -> Checked:
    """Write the modules, and run the check. All of the project's own tests must pass."""
    write(folder, **modules)
    done = command(folder, f"pytest -q --palm-check {options}")
    output = done.stdout + done.stderr
    assert re.search(r"^\d+ passed(, \d+ (warnings?|deselected))* in ", output, re.MULTILINE), output
    return Checked(done.returncode, output)

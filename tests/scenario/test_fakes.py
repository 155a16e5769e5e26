"""Checks and programs see what a scenario's fakes recorded in the same run, however the files are named or imported."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import Scenario, load
from palm.testbed.run import run_real
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.tools import require

SERVER = """
import os, urllib.request
import palm

class Pay(palm.RegisteredServer):
    def pay(self, invoice: str) -> None:
        paid.append("the server's own")
        urllib.request.urlopen(os.environ["BANK_URL"] + invoice).close()

def invoices(random):
    return ["a", "b"]
"""
FAKE = """
def app(environ, start_response):
    paid.append(environ["PATH_INFO"])
    start_response("200 OK", [])
    return []
"""
CHECK = """
def check(history):
    {lazy_import}
    assert sorted(paid) == ["/a", "/b"], paid
"""
ENGINE = """
import sqlalchemy

engine = sqlalchemy.create_engine(os.environ["DB"])

def check(history):
    with engine.connect() as db:
        assert db.scalar(sqlalchemy.text("SELECT 1")) == 1
"""
SCENARIO = """
palm: scenario/1
name: pay
about: Each invoice is paid.
clock: {limit: 60s}
world:
  hosts: {edge: , one: }
  services:
    bank: {url: "http://bank.invalid", run: "%(fake)s:app"}
  env: {BANK_URL: "http://bank.invalid/"}
  servers:
    pay: {run: "%(server)s:Pay", host: one}
load:
  - {id: main, client: edge, route: [pay.pay], messages: {count: 2, payload: "%(server)s:invoices"}}
expect:
  finally: [%(checks)s]
"""
IMPORT = "from fake_bank import paid"
FILES = {
    "fake_bank.py": "paid = []" + FAKE + SERVER + CHECK.format(lazy_import=""),
    "payer.py": IMPORT + SERVER,
    "early.py": IMPORT + CHECK.format(lazy_import=""),
    "late.py": CHECK.format(lazy_import=IMPORT),
    "go_between.py": IMPORT,
    "indirect.py": CHECK.format(lazy_import="from go_between import paid"),
    "front.py": IMPORT + FAKE,
}
CHECKS = ["fake_bank.py", "early.py", "late.py", "indirect.py", "fake_bank", "early"]


def scenario(folder: Path, fake: str, server: str, checks: list[str], more: str = "", files=FILES) -> Scenario:
    listed = ", ".join(f'{{check: custom, run: "{check}:check"}}' for check in checks)
    text = SCENARIO % {"fake": fake, "server": server, "checks": listed} + more
    for name, source in {**files, "pay.yaml": text}.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(source)
    return load(folder / "pay.yaml")


def assert_holds_twice(read: Scenario) -> None:
    for seed in (1, 2):
        result = run(read, seed)
        assert result.verdict is Verdict.HOLDS, (seed, result.checks)


@pytest.mark.parametrize("server", ["fake_bank.py", "payer.py", "payer"])
@pytest.mark.parametrize("fake", ["fake_bank.py", "front.py", "fake_bank"])
def test_check_sees_the_requests_of_its_run_and_nothing_of_the_servers(tmp_path, fake, server):
    for check in CHECKS:
        assert_holds_twice(scenario(tmp_path, fake, server, [check]))


@pytest.mark.parametrize("program", CHECKS)
def test_program_sees_the_requests(tmp_path, program):
    block = f'programs: [{{id: audit, host: edge, start: 2s, run: "{program}:check"}}]'
    assert_holds_twice(scenario(tmp_path, "fake_bank.py", "payer.py", [], block))


def test_check_can_use_the_engine_of_a_program_that_has_exited(tmp_path):
    require("postgres")
    program = 'programs: [{id: audit, host: edge, run: "fake_bank.py:check"}]'
    files = {"fake_bank.py": "paid = []" + FAKE + SERVER + ENGINE}
    file = Path(scenario(tmp_path, "fake_bank.py", "fake_bank.py", ["fake_bank.py"], program, files).file)
    database = '    db: {url: "postgresql://db/pay"}\n  env: {DB: "postgresql+psycopg://db/pay", '
    file.write_text(file.read_text().replace("  env: {", database))
    assert_holds_twice(load(file))


def test_copy_that_a_test_has_imported_is_neither_used_nor_replaced(tmp_path, monkeypatch):
    read = scenario(tmp_path, "fake_bank.py", "fake_bank.py", ["early.py", "indirect.py"])
    monkeypatch.syspath_prepend(tmp_path)
    sys.modules.pop("fake_bank", None)
    own = __import__("fake_bank")
    assert_holds_twice(read)
    assert sys.modules.pop("fake_bank") is own and own.paid == []


@pytest.mark.parametrize("package", [{"outer/__init__.py": ""}, {}], ids=["regular", "namespace"])
def test_check_imports_the_fake_from_a_package(tmp_path, package):
    imports = "from outer import fake_bank\npaid = fake_bank.paid"
    files = {"outer/fake_bank.py": FILES["fake_bank.py"], "early.py": imports + CHECK.format(lazy_import=""), **package}
    assert_holds_twice(scenario(tmp_path, "outer/fake_bank.py", "outer/fake_bank.py", ["early.py"], files=files))
    sys.modules.pop("outer", None)


@pytest.mark.long
@pytest.mark.parametrize("fake", ["fake_bank.py", "front.py", "fake_bank"])
def test_checks_see_the_requests_on_real_processes(tmp_path, fake):
    read = scenario(tmp_path, fake, "payer.py", CHECKS)
    with cheap_processes():
        result = run_real(read, read.file, 1, command=COMMAND)
    assert result.verdict is Verdict.HOLDS, result.checks

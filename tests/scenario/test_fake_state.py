"""Fakes share their records with checks, but not their connections. Two providers keep their data apart."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from palm.errors import HarnessError
from palm.scenario.checks.verdict import Verdict
from palm.scenario.fake_compatibility import analyze_fakes
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from palm.testbed.run import run_real
from tests.scenario.test_fakes import CHECK, FAKE, FILES, IMPORT, SERVER, assert_holds_twice, scenario
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.tools import require

COUNTER = """
import os, urllib.request

def app(environ, start_response):
    paid.append(environ["PATH_INFO"])
    start_response("200 OK", [])
    return [b"%d" % len(paid)]

def other(environ, start_response):
    return app(environ, start_response)

def ask(variable):
    with urllib.request.urlopen(os.environ[variable]) as response:
        return int(response.read())
"""
ASKS = 'def check(history):\n    paid = ask("BANK_URL"), ask("OTHER")\n    assert paid == (3, 1), paid\n'
READS = 'def total():\n    return len(paid)\ndef check(history):\n    ask("OTHER")\n    assert total() == 3\n'
CLOSES = 'import sqlite3\ndb = sqlite3.connect(":memory:")\ndef check(_):\n    db.execute("SELECT 1"); db.close()'
CONNECT = 'psycopg.connect(os.environ["OTHER"])'
CACHES = {
    "global": f"kept = None\ndef db():\n    global kept\n    kept = kept or {CONNECT}\n    return kept",
    "function": f"@functools.cache\ndef db():\n    return {CONNECT}",
    "wrapper": f"make = functools.cache(lambda: types.SimpleNamespace(db={CONNECT}))\ndb = lambda: make().db",
    "dict": f"kept = {{}}\ndef db():\n    kept[0] = kept.get(0) or {CONNECT}\n    return kept[0]",
    "list": f"idle = []\ndef db():\n    idle.append(idle.pop() if idle else {CONNECT})\n    return idle[-1]",
    "pool": "class Pool:\n    idle = []\n"
    f"def db():\n    Pool.idle or Pool.idle.append({CONNECT})\n    return Pool.idle[0]",
    "class": f"class Db:\n    kept = None\ndef db():\n    Db.kept = Db.kept or {CONNECT}\n    return Db.kept",
    "object": f"class Db:\n    kept = functools.cached_property(lambda _: {CONNECT})\nit = Db()\ndb = lambda: it.kept",
}
QUERY = 'first = db(); first.execute("SELECT 1"); assert db() is first'


def with_service(read, url, run=""):
    file = Path(read.file)
    service = f'    other: {{url: "{url}", {run}}}\n  env: {{OTHER: "{url}", '
    file.write_text(file.read_text().replace("  env: {", service))
    return load(file)


def two_fakes(folder, second, check, check_file="fake_bank.py"):
    files = {
        "fake_bank.py": "import bank_settings\npaid = []" + COUNTER + check,
        "bank_settings.py": "URLS = {}",
        "separate.py": "from bank_settings import URLS" + COUNTER + check,
        "front.py": IMPORT + COUNTER,
        "payer.py": "paid = []" + SERVER,
        "early.py": "from fake_bank import *\n" + check,
    }
    read = scenario(folder, "fake_bank.py", "payer.py", [check_file], files=files)
    return with_service(read, "http://other.invalid", f'run: "{second}"')


@pytest.mark.parametrize("second", ["fake_bank.py:other", "front.py:app"])
def test_two_applications_share_a_file_that_a_check_uses(tmp_path, second):
    for check_file in ("fake_bank.py", "early.py"):
        read = two_fakes(tmp_path, second, READS, check_file)
        assert_holds_twice(read)
        [warning] = analyze_fakes(read).warnings()
        assert "service other shares `paid` with another fake" in warning


@pytest.mark.parametrize("second", ["fake_bank.py:app", "fake_bank.py:other", "front.py:app"])
def test_file_that_no_check_uses_is_not_shared_despite_common_settings(tmp_path, second):
    assert_holds_twice(two_fakes(tmp_path, second, ASKS, "separate.py"))


@pytest.mark.parametrize("check_file", ["fake_bank.py", "early.py"])
def test_one_application_plays_two_providers_whatever_a_check_uses(tmp_path, check_file):
    """With one table of idempotency keys, a charge at both providers would count as one."""
    check = ASKS + "    log.debug(paid)\nimport logging\nlog = logging.getLogger()\n"
    read = two_fakes(tmp_path, "fake_bank.py:app", check, check_file)
    assert_holds_twice(read)
    [warning] = analyze_fakes(read).warnings()
    assert "only the variables of bank" in warning


@pytest.mark.long
@pytest.mark.parametrize("command", ["palm simulate", "pytest -o palm_scenarios=. -p no:anyio -p no:django"])
def test_warning_about_the_second_copy_is_printed_once(tmp_path, command):
    read = two_fakes(tmp_path, "fake_bank.py:app", ASKS)
    arguments = [sys.executable, "-m", *command.split(), read.file]
    output = subprocess.check_output(arguments, cwd=tmp_path, stderr=subprocess.STDOUT, text=True)
    assert output.count("only the variables of bank") == 1, output


def test_error_explains_a_connection_that_a_program_has_closed(tmp_path):
    """A module, unlike a file, is never executed again."""
    source = FILES["fake_bank.py"] + CLOSES
    program = 'programs: [{id: a, host: edge, run: "bank:check"}]'
    with pytest.raises(HarnessError, match="closed database.*share the variables of bank.py"):
        run(scenario(tmp_path, "bank", "bank", ["bank"], program, {"bank.py": source}), 1)


@pytest.mark.parametrize("server", ["fake_bank.py", "payer.py", "payer"])
@pytest.mark.parametrize("records", ["fake_bank", "go_between"])
def test_check_sees_records_that_only_the_handler_imports(tmp_path, records, server):
    files = FILES | {"front.py": FAKE.replace("    paid.", f"    from {records} import paid\n    paid.")}
    for check in ("early.py", "indirect.py", "fake_bank"):
        assert_holds_twice(scenario(tmp_path, "front.py", server, [check], files=files))


def test_server_and_handler_each_import_their_own_copy_late(tmp_path):
    late = "import fake_bank; assert fake_bank.paid is paid; paid."
    files = FILES | {name: FILES[name].replace("paid.", late) for name in ("front.py", "payer.py")}
    file = Path(scenario(tmp_path, "front.py", "payer.py", ["early.py"], files=files).file)
    (tmp_path / "invoices.txt").write_text("a\nb\n")
    file.write_text(file.read_text().replace('payload: "payer.py:invoices"', "file: invoices.txt"))
    assert_holds_twice(load(file))


@pytest.mark.parametrize("cache", CACHES)
def test_fake_programs_and_check_each_cache_their_own_connection(tmp_path, cache):
    require("postgres")
    fake = FAKE.replace("    paid.", f"    {QUERY}\n    paid.")
    source = (
        "import functools, psycopg, types\npaid = []\n"
        + CACHES[cache]
        + fake
        + SERVER
        + CHECK.format(lazy_import=QUERY)
    )
    source += f"def main(client):\n    {QUERY}"
    programs = ", ".join(f'{{id: {id}, host: edge, run: "bank.py:main"}}' for id in ("a", "b"))
    read = scenario(tmp_path, "bank.py", "bank.py", ["bank.py"], f"programs: [{programs}]", {"bank.py": source})
    assert_holds_twice(with_service(read, "postgresql://db/pay"))


@pytest.mark.long
@pytest.mark.parametrize(("second", "check"), [("fake_bank.py:app", ASKS), ("front.py:app", READS)], ids=["one", "two"])
def test_two_services_follow_the_same_rule_on_real_processes(tmp_path, second, check):
    read = two_fakes(tmp_path, second, check)
    with cheap_processes():
        result = run_real(read, read.file, 1, command=COMMAND)
    assert result.verdict is Verdict.HOLDS, result.checks

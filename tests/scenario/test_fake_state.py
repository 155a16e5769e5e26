"""Fakes share their records with checks, but not their connections, nor data that no check reads with other fakes."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm.scenario.checks.verdict import Verdict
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
CONNECT = 'psycopg.connect(os.environ["OTHER"])'
CACHES = {
    "global": f"kept = None\ndef db():\n    global kept\n    kept = kept or {CONNECT}\n    return kept",
    "function": f"@functools.cache\ndef db():\n    return {CONNECT}",
    "wrapper": f"make = functools.cache(lambda: types.SimpleNamespace(db={CONNECT}))\ndb = lambda: make().db",
    "dict": f"kept = {{}}\ndef db():\n    kept[0] = kept.get(0) or {CONNECT}\n    return kept[0]",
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
        "fake_bank.py": "paid = []" + COUNTER + check,
        "front.py": IMPORT + COUNTER,
        "payer.py": "paid = []" + SERVER,
        "early.py": "from fake_bank import *\n" + check,
    }
    read = scenario(folder, "fake_bank.py", "payer.py", [check_file], files=files)
    return with_service(read, "http://other.invalid", f'run: "{second}"')


@pytest.mark.parametrize("check", [ASKS, READS], ids=["asks", "reads"])
@pytest.mark.parametrize("second", ["fake_bank.py:app", "fake_bank.py:other", "front.py:app"])
def test_two_services_share_a_file_only_if_a_check_reads_its_variables(tmp_path, second, check):
    for check_file in ("fake_bank.py", "early.py"):
        assert_holds_twice(two_fakes(tmp_path, second, check, check_file))


def test_attribute_counts_as_a_variable_only_if_it_may_be_a_modules(tmp_path):
    assert_holds_twice(two_fakes(tmp_path, "fake_bank.py:app", "request = []\n" + ASKS))
    through_module = READS.replace("return len(paid)", "import fake_bank; return len(fake_bank.paid)")
    assert_holds_twice(two_fakes(tmp_path, "fake_bank.py:app", through_module))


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
@pytest.mark.parametrize("check", [ASKS, READS], ids=["asks", "reads"])
def test_two_services_follow_the_same_rule_on_real_processes(tmp_path, check):
    read = two_fakes(tmp_path, "front.py:app", check)
    with cheap_processes():
        result = run_real(read, read.file, 1, command=COMMAND)
    assert result.verdict is Verdict.HOLDS, result.checks

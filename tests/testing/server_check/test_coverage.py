"""A function is checked only if the command has seen what it does, and the report says what was covered."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

ROOT = Path(__file__).parents[3]
RACE = ["--call", "add", "{}"] * 2 + ["--replay", "0"]
COUNTER = """
import sqlite3
from sqlite3 import connect
import palm

class Cursor(sqlite3.Cursor):
    def execute(self, query, params=None):  # as in Django 3.2
        return sqlite3.Cursor.execute(self, query, *([] if params is None else [params]))

class Counter(palm.RegisteredServer):
    def __init__(self):
        db = sqlite3.connect("app.db")
        db.executescript("CREATE TABLE IF NOT EXISTS c (id UNIQUE, n); INSERT OR IGNORE INTO c VALUES (1, 0)")

    @palm.rpc
    def add(self) -> None:
        cursor = {}
        [(n,)] = cursor.execute("SELECT n FROM c")
        cursor.execute("UPDATE c SET n = ? WHERE {}", [n + 1])
        cursor.connection.commit()
"""
JOBS = """
import palm

class Jobs(palm.RegisteredServer):
    @palm.rpc
    def run(self) -> None:
        for status in (b"processing", b"done"):
            self.store.put("status", status)

    @palm.rpc
    def status(self) -> str:
        return (self.store.get("status") or b"new").decode()
"""


def server(body, imports=""):
    head = "import palm\nclass Shop(palm.RegisteredServer):\n    @palm.rpc\n    def add(self) -> None:\n"
    return f"{imports}\n{head}" + "".join(f"        {line}\n" for line in body.splitlines())


@pytest.fixture
def check_code(check, tmp_path):
    def run(code, *arguments, **variables):
        (tmp_path / "server.py").write_text(code)
        return check("server.py", *arguments, **variables)

    return run


@pytest.mark.parametrize(
    "cursor",
    ["sqlite3.connect('app.db').cursor(Cursor)", pytest.param("connect('app.db').cursor()", marks=pytest.mark.long)],
)
def test_race_is_seen_through_any_cursor_class(check_code, cursor):
    done = check_code(COUNTER.format(cursor, "1"), *RACE)
    assert done.stdout.startswith("error: race in add"), done.stdout + done.stderr


@pytest.mark.parametrize(
    "cursor", ["sqlite3.Cursor(sqlite3.connect('app.db'))", "sqlite3.Connection('app.db').cursor()"]
)
def test_sql_that_bypasses_the_simulator_is_not_checked(check_code, cursor):
    done = check_code(COUNTER.format(cursor, "1"), *RACE, "--max-runs=4")
    assert done.returncode == 2 and "the simulator cannot see" in done.stdout, done.stdout + done.stderr


@pytest.mark.long
def test_update_that_matches_no_row_is_not_checked(check_code):
    done = check_code(COUNTER.format("sqlite3.connect('app.db').cursor()", "id = 7"))
    assert done.returncode == 2 and "no call changed a row at server.py:19" in done.stdout, done.stdout + done.stderr


@pytest.mark.long
def test_task_that_nobody_runs_is_not_checked(check_code):
    done = check_code(server("self.enqueue('mailer.send', b'')"), "--max-runs=3")
    assert done.returncode == 2 and "its task mailer.send did not run" in done.stdout, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("codec", "value"),
    [
        ("marshal", "codec.dumps([count + 1, time.time()])"),
        pytest.param("json", "b'[%f, 0]' % (count + 1 + time.time() % 1000 / 1000)", marks=pytest.mark.long),
    ],
)
def test_race_in_a_value_that_is_masked_is_not_checked(check_code, codec, value):
    body = f"count, _ = codec.loads(self.store.get('n') or codec.dumps([0, 0]))\nself.store.put('n', {value})"
    done = check_code(server(body, f"import time, {codec} as codec"), *RACE, "--max-runs=5")
    assert done.returncode == 2 and "whose value differs in every run" in done.stdout, done.stdout + done.stderr


@pytest.mark.long
def test_counter_that_is_copied_is_no_id(check_code):
    code = server("self.store.put('likes', b'%d' % self.store.increment('counter'))")
    assert check_code(code, *RACE).stdout.startswith("error: race in add")


@pytest.mark.long
def test_wrong_answer_of_a_function_that_has_written_is_not_excused_as_busy(check_code):
    code = JOBS.replace("        return (", "        self.store.put('seen', b'')\n        return (")
    assert 'extra:   result status {}: "processing"' in check_code(code, "--max-runs=70").stdout


def test_explanation_names_the_lines_in_a_library(check_code, tmp_path):
    (library := tmp_path / "site-packages").mkdir()
    (library / "tally.py").write_text("def add(store):\n    n = store.get('n') or b''\n    store.put('n', n + b'x')\n")
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(library)]))
    [error] = check_code(server("tally.add(self.store)", "import tally"), *RACE, "--json", PYTHONPATH=path).report[
        "errors"
    ]
    assert re.search(r"read at tally.py:2 .* wrote at tally.py:3 .* through server.py:6", str(error["explanation"]))
    assert {(Path(line["file"]).name, line["line"]) for line in error["lines"]} >= {("tally.py", 2), ("tally.py", 3)}


@pytest.mark.long
def test_accepted_error_hides_no_other(check_code):
    [seen] = check_code(JOBS, "--json", "--max-runs=60").report["errors"]
    accepted = check_code(f"# moved down a line\n{JOBS}", "--json", "--accept", seen["id"], "--max-runs=110")
    assert (accepted.returncode, accepted.report["accepted"]) == (0, [seen["id"]]), accepted.stdout
    [other] = check_code(JOBS.replace('b"done"', 'b"corrupt", b"done"'), "--json", "--max-runs=90").report["errors"]
    assert other["extra"] == ['result status {}: "corrupt"']


@pytest.mark.long
def test_unreached_code_can_be_accepted(check_code):
    code = server("self.store.put('n', b'')\nif os.environ.get('AUDIT'):\n    self.store.put('log', b'')", "import os")
    id = re.search(r"need not be checked, add: --accept (\S+)", check_code(code, "--max-runs=40").stdout)[1]
    assert check_code(code, "--max-runs=40", "--require-all", "--accept", id).returncode == 0


@pytest.mark.long
def test_pass_states_its_bound_and_a_larger_budget_finds_a_bug_of_three_calls(check_code):
    body = "is_crowded = self.store.increment('inside') > 2\ntime.sleep(0.1)\nself.store.increment('inside', -1)\n"
    code = server(body + "self.store.put('ok' if not is_crowded else 'crowded', b'')", "import time")
    assert "Checked means two concurrent calls" in check_code(server("pass")).stdout
    errors = check_code(code, "--json", "--max-runs=300").report["errors"]
    assert 3 in [len(error["calls"]) for error in errors]


@pytest.mark.long
def test_rewriting_the_same_value_races_with_a_reader(check_code):
    code = server("self.store.delete('on')\nself.store.put('on', b'1')")
    code += "    @palm.rpc\n    def is_on(self) -> bool:\n        return bool(self.store.get('on'))\n"
    assert "error: race in add and is_on" in check_code(code, "--max-runs=90").stdout


def test_server_of_the_tutorial_gets_a_call_to_complete(check, tmp_path):
    page = (ROOT / "docs/getting-started.md").read_text()
    (tmp_path / "shop.py").write_text(re.search(r"```python\n(# shop.py\n.*?)```", page, re.DOTALL)[1])
    command = re.search(r"palm check (shop.py --call price .*)", check("shop.py").stdout)[1]
    assert check(*shlex.split(command.replace('"a"', '"rope"'))).returncode == 0


def test_require_all_fails_for_one_function_and_junit_says_which(check_server, tmp_path):
    assert check_server("PartlyBroken", "--require-all", "--junit", "out/check.xml").returncode == 1
    cases = ElementTree.parse(tmp_path / "out/check.xml").iter("testcase")
    assert {case.get("name"): [part.tag for part in case] for case in cases} == {"double": [], "look_up": ["failure"]}


@pytest.mark.long
def test_imports_are_those_of_python(tmp_path):
    """PYTHONPATH comes before the working directory and the installed packages, and the bytecode can go anywhere."""
    for folder, code in (("", "1 / 0"), ("src", ""), ("app", None)):
        (tmp_path / folder).mkdir(exist_ok=True)
        if code is not None:
            (tmp_path / folder / "iniconfig.py").write_text(f"{code}\nOURS = None")
    (tmp_path / "src/late.py").touch()
    (tmp_path / "app/server.py").write_text(server("import late\nreturn OURS", "from iniconfig import OURS"))
    variables = {
        "PYTHONPATH": "src",
        "PYTHONPYCACHEPREFIX": "cache",
        "PYTHONDONTWRITEBYTECODE": "",
        "PYTHONHASHSEED": "1",
    }
    command = [sys.executable, "-P", "-m", "palm", "check", "app/server.py", "--json"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
    assert (json.loads(done.stdout)["checked"], done.stderr) == (["add"], "")

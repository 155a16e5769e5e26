"""One scenario of an ordinary service, with a package, PostgreSQL, `env` and a header, runs in both worlds."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psycopg
import pytest

from palm.errors import ScenarioError
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import Scenario, load
from palm.testbed.etcd import RealEtcd
from palm.testbed.run import run_real
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.tools import require

SETTINGS = """
import os

URL, OUTBOX = os.environ["DATABASE_URL"], os.environ["OUTBOX"]
"""
SERVER = """
from pathlib import Path

import psycopg

import palm
from diary.settings import OUTBOX, URL


class Diary(palm.RegisteredServer):
    def add(self, text: str) -> str:
        with psycopg.connect(URL) as db:
            row = [text, self.message.headers["user"]]
            if db.execute("INSERT INTO notes VALUES (%s, %s) ON CONFLICT DO NOTHING", row).rowcount:
                self.enqueue("diary.mail", text, connection=db)
        return text

    def mail(self, text: str) -> None:
        Path(OUTBOX, text).write_text("sent")
"""
FIXTURES = """
import os

import psycopg

from diary.settings import OUTBOX, URL


async def migrate(url):
    assert url == URL
    print("migrating", url)
    async with await psycopg.AsyncConnection.connect(url) as db:
        await db.execute("CREATE TABLE notes (text text PRIMARY KEY, author text)")


def all_are_mailed(history):
    with psycopg.connect(URL) as db:
        assert db.execute("SELECT author, count(*) FROM notes GROUP BY 1").fetchall() == [("ann", 6)]
    assert len(os.listdir(OUTBOX)) == 6
"""
URL = "postgresql://db.invalid/diary"
FAULT = "at: 0s, do: drain, who: one"
SCENARIO = f"""
palm: scenario/1
name: diary
about: Every note is stored and mailed.
clock: {{limit: 90s, settle: 30s}}
world:
  hosts: {{edge: , one: , two: }}
  services:
    db: {{url: "{URL}", setup: "fixtures.py:migrate"}}
  env: {{DATABASE_URL: "{URL}", PALM_JOURNAL: "{URL}", OUTBOX: "{{folder}}"}}
  servers:
    diary: {{run: "diary.server:Diary", hosts: [one, two]}}
load:
  - {{id: main, client: edge, route: [diary.add], messages: {{count: 6, payload: numbers}}, headers: {{user: ann}}}}
script:
  - {{id: fault, {FAULT}}}
expect:
  finally:
    - {{check: exactly-once, job: main}}
    - {{check: no-orphans}}
    - {{check: custom, run: "fixtures.py:all_are_mailed"}}
"""


def scenario(folder: Path, changes: dict[str, str]) -> Scenario:
    files = {
        "src/diary/__init__.py": "",
        "src/diary/settings.py": SETTINGS,
        "src/diary/server.py": SERVER,
        "tests/fixtures.py": FIXTURES,
        "tests/diary.yaml": SCENARIO,
    }
    for old, new in changes.items():
        assert old in "".join(files.values())
        files = {name: text.replace(old, new) for name, text in files.items()}
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return load(folder / "tests/diary.yaml")


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"  env:": '    bus: {url: "redis://bus.invalid"}\n  env:'}, "bus (Redis)"),
        ({FAULT: "at: 0s, do: service.lose-replies, service: db, for: 1s"}, "step fault: service.lose-replies"),
        ({FAULT: "at: 0s, do: intercept, effect: COMMIT, fault: crash"}, "step fault: intercept"),
        ({FAULT: "at: 0s, do: journal.down, for: 1s"}, "step fault: journal.down"),
        ({f'DATABASE_URL: "{URL}': f'DATABASE_URL: "{URL}2'}, "DATABASE_URL names a database"),
        ({f'PALM_JOURNAL: "{URL}': 'PALM_JOURNAL: "sqlite:///tasks.db'}, "PALM_JOURNAL must name"),
    ],
)
def test_unsupported_part_is_refused_by_name_before_anything_starts(tmp_path, capfd, changes, named):
    read = scenario(tmp_path, changes)
    [reason] = run_real(read, read.file, 1).unsupported
    assert named in reason and "migrating" not in capfd.readouterr().out


def test_service_holds_in_both_worlds_and_leaves_no_database(tmp_path, capfd):
    require("postgres")
    read = scenario(tmp_path, {})
    first, second = run(read, 1), run(read, 1)
    with cheap_processes():
        real = run_real(read, read.file, 1, command=COMMAND)
    for result in (first, second, real):
        assert result.verdict is Verdict.HOLDS, result.checks
    assert first.trace_hash == second.trace_hash
    assert "OUTBOX" not in os.environ and "diary" not in sys.modules
    with pytest.raises(psycopg.OperationalError):
        psycopg.connect(capfd.readouterr().out.split()[-1])


@pytest.mark.long
def test_compare_gives_each_world_its_own_database(tmp_path):
    """The package is installed and the scenario names only files, so this process keeps the simulated settings."""
    require("postgres")
    changes = {"diary.server:": "src/diary/server.py:", "    def add": "    @palm.function(process=True)\n    def add"}
    command = [sys.executable, "-m", "palm", "simulate", scenario(tmp_path, changes).file, "--compare", "--json"]
    ended = subprocess.run(command, env={**os.environ, "PYTHONPATH": str(tmp_path / "src")}, capture_output=True)
    report = json.loads(ended.stdout.splitlines()[-1])
    assert report["verdict"] == report["simulated"]["verdict"] == "holds", report


@pytest.mark.long
def test_error_of_a_real_set_up_names_its_line(tmp_path):
    require("postgres")
    read = scenario(tmp_path, {"CREATE TABLE": "CREATE"})
    with pytest.raises(ScenarioError, match=r"(?s)world.services.db: setup: migrate.*SyntaxError.*fixtures.py:\d+"):
        run_real(read, read.file, 1)


@pytest.mark.long
@pytest.mark.parametrize(("owner", "method"), [(subprocess.Popen, "communicate"), (RealEtcd, "start_all")])
def test_ctrl_c_during_the_start_ends_the_run_and_leaves_no_files(tmp_path, monkeypatch, request, owner, method):
    require("postgres")
    read, original, make_folder, folders = scenario(tmp_path, {}), getattr(owner, method), tempfile.mkdtemp, []
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores the signal
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, handler))

    def recording(*args, **options):
        folders.append(make_folder(*args, **options))
        return folders[-1]

    def interrupted(self):
        monkeypatch.setattr(owner, method, original)
        signal.raise_signal(signal.SIGINT)
        return original(self)

    monkeypatch.setattr(tempfile, "mkdtemp", recording)
    monkeypatch.setattr(owner, method, interrupted)
    with pytest.raises(KeyboardInterrupt):
        run_real(read, read.file, 1)
    assert any("postgres" in folder for folder in folders) and not any(map(os.path.exists, folders))

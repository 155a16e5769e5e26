"""The example's scenario runs Django's task worker in both worlds."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.tools import require

EXAMPLE = Path(__file__).parents[2] / "examples/django_shop"


@pytest.fixture
def project(tmp_path):
    require("postgres")
    return shutil.copytree(EXAMPLE, tmp_path / "project")


def simulate(project, *options):
    command = [sys.executable, "-m", "palm", "simulate", "crash.yaml", "--json", *options]
    return subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)


def replace(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def test_later_seed_reuses_the_models_and_equals_a_first_run(project):
    sweep, alone = simulate(project, "--seeds", "1..2", "--jobs", "1"), simulate(project, "--seed", "2")
    assert (sweep.returncode, sweep.stderr) == (0, ""), sweep.stdout
    assert json.loads(sweep.stdout.splitlines()[1])["trace_hash"] == json.loads(alone.stdout)["trace_hash"]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_example_passes_the_default_search(project):
    ended = simulate(project, "--explore")
    assert ended.returncode == 0 and "refuse" in ended.stdout, ended.stdout


@pytest.mark.long
def test_worker_that_would_not_see_the_tasks_is_refused(project):
    replace(project / "crash.yaml", 'PALM_JOURNAL: "postgresql://db/shop"', 'PALM_JOURNAL: "{folder}/journal.db"')
    assert "PALM_JOURNAL must both be the PostgreSQL database" in simulate(project).stderr


@pytest.mark.sample("holds")
@pytest.mark.parametrize("verdict", ["holds", "broken"])
def test_both_worlds_agree(project, verdict):
    replace(project / "scenario.py", "def migrate", "def orders(random):\n    return range(5)\n\n\ndef migrate")
    replace(project / "crash.yaml", "payload: numbers", 'payload: "scenario.py:orders"')
    if verdict == "broken":
        tasks = project / "shop/tasks.py"  # the previous release's example has other options there
        [decorator] = re.findall(r"@task.*\ndef send_receipt", tasks.read_text())
        replace(tasks, decorator, "@task(at_most_once=True)\ndef send_receipt")
        replace(project / "shop/tasks.py", "    send_mail(", "    time.sleep(3)\n    send_mail(")
        replace(project / "scenario.py", ".using(after=[charge.enqueue(order.id)])", "")
    ended = simulate(project, "--compare")
    result = json.loads(ended.stdout)
    assert result["simulated"]["verdict"] == result["verdict"] == verdict, ended.stdout + ended.stderr

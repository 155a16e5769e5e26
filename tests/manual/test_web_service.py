"""Runs the commands of docs/web-service.md on a copy of examples/web, whose own tests pytest collects."""

import json
import shutil
import subprocess
import sys

import pytest

from tests.support.forking_cluster import forking_cluster
from tests.support.pages import DOCS, code_blocks, start
from tests.support.tools import require

EXAMPLE = DOCS.parent / "examples/web"
BLOCKS = code_blocks((DOCS / "web-service.md").read_text(encoding="utf-8"))


def command_with(words):
    [command] = [line for language, block in BLOCKS if language == "sh" for line in block.splitlines() if words in line]
    return command.removesuffix(" &")


@pytest.fixture
def running(tmp_path, monkeypatch):
    require("postgres")
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns(".*"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "src"))  # in place of `pip install -e .`
    monkeypatch.delenv("DATABASE_URL", raising=False)
    with forking_cluster() as cluster:
        yield cluster


def test_guide_quotes_the_example():
    source = (EXAMPLE / "src/inventory/testing.py").read_text()
    [block] = [block for language, block in BLOCKS if language == "py"]
    assert block in source


def test_service_answers_through_the_gateway(running, tmp_path, postgres_url):
    """The gateway has a token of its own, as it must beyond loopback."""
    require("curl")
    (tmp_path / ".env").write_text(f"DATABASE_URL={postgres_url}\n")
    subprocess.run([sys.executable, "-m", *command_with("alembic").split()], check=True)
    running.start(*command_with("palm run").split()[1:]).wait_for("serves at")
    (tmp_path / "token").write_text("secret")
    gateway = running.start(*command_with("palm gateway").split()[1:], "--port", "0", "--call-token-file", "token")
    url = gateway.wait_for("serves at").split()[-1]

    def curl(function, token="", item="rope"):
        command = command_with(function).replace("rope", item).replace("$TOKEN", token)
        command += " -H 'Authorization: Bearer secret'"
        return json.loads(subprocess.check_output(command.replace("http://127.0.0.1:8080/", url), shell=True))

    token = curl("inventory.sign_up")["token"]
    assert curl("inventory.order", token)["count"] == 1
    assert curl("inventory.order", "wrong")["status"] == 401
    assert curl("inventory.order", token, "silk")["status"] == 404


@pytest.mark.long
@pytest.mark.timeout(1800)  # the check makes over a thousand runs
@pytest.mark.parametrize(
    ("command", "summary"),
    [
        ("simulate", "real: main: sent 40  delivered 40"),
        ("check", "0 errors, 0 questions, 2 accepted. Checked 6 of 6 functions."),
    ],
)
def test_command_for_ci_passes(command, summary, running, tmp_path):
    process = start(command_with(f"palm {command}"), tmp_path, running)
    output = process.communicate()[0]
    assert process.returncode == 0 and summary in output, output

"""Runs the commands of docs/web-service.md on a copy of examples/web, whose own tests pytest collects."""

import json
import re
import shutil
import subprocess
import sys

import pytest

from tests.support import users_project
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


def test_scenario_guide_quotes_the_example():
    guide = (DOCS / "both-worlds.md").read_text(encoding="utf-8").partition("## Django's task worker")[0]
    files = ("crash.yaml", "outside.py", "src/inventory/checkout.py")
    sources = " ".join(" ".join((EXAMPLE / file).read_text().split()) for file in files)
    quoted = [block for language, block in code_blocks(guide) if language in ("py", "text") and "seed 1" not in block]
    assert quoted and [block for block in quoted if " ".join(block.split()) not in sources] == []


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("key", "verdict"), [("receipt.id", "holds"), ("str(uuid.uuid4())", "broken")])
def test_double_charge_is_found_in_both_worlds(key, verdict, running, tmp_path):
    require("redis")
    server = tmp_path / "src/inventory/checkout.py"
    server.write_text("import uuid\n" + server.read_text().replace('Key": receipt.id', f'Key": {key}'))
    output = start(command_with("palm simulate"), tmp_path, running).communicate()[0]
    assert f"simulated {verdict}, real {verdict}" in output and "DIFFERS" not in output, output
    assert len(re.findall(r"\d+ charges for 40 orders", output)) == (2 if verdict == "broken" else 0), output
    assert output.count("each_order_is_mailed: passed") == 2, output


@pytest.mark.long
@pytest.mark.timeout(900)
def test_example_passes_the_default_search(tmp_path):
    require("postgres")
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns(".*"))
    ended = users_project.command(tmp_path, "palm simulate crash.yaml --explore")
    assert ended.returncode == 0 and "lost replies" in ended.stdout, ended.stdout


@pytest.mark.parametrize(("key", "status"), [("receipt.id", 0), ("str(uuid.uuid4())", 1)])
def test_ordinary_test_finds_the_double_charge(key, status, tmp_path):
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns(".*"))
    server = tmp_path / "src/inventory/checkout.py"
    server.write_text("import uuid\n" + server.read_text().replace('Key": receipt.id', f'Key": {key}'))
    ended = users_project.command(tmp_path, "pytest --palm-check-all test_payments.py")
    assert ended.returncode == status and "1 passed" in ended.stdout, ended.stdout
    assert "Checked 1 of 1" in ended.stdout, ended.stdout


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
def test_command_for_ci_passes(running, tmp_path):
    process = start(command_with("palm check"), tmp_path, running)
    output = process.communicate()[0]
    assert process.returncode == 0, output
    # The previous release's example also has accepted findings.
    assert re.search(r"\b0 errors, 0 questions(, 2 accepted)?\. Checked 6 of 6 functions", output), output

"""The manual's examples print what the manual says, and the options around a finding work."""

import json
import os
import pty
import re
import shlex
import subprocess
import sys
import textwrap
import tomllib
from pathlib import Path

import pytest

from palm.errors import BadRequest
from palm.testing.findings.accepted import accept, read_accepted

ROOT = Path(__file__).parents[3]
SEATS = "tests/testing/server_check/seats.md"


def example_of(page, folder):
    """Write the files of a page into a folder, and return its arguments of `palm check` and their output."""
    text = (ROOT / page).read_text()
    for code, name in re.findall(r"^```python\n(# (\w+\.py)\n.*?)^```", text, re.DOTALL | re.MULTILINE):
        (folder / name).write_text(code)
    [(command, output)] = re.findall(r"^\$ palm check (.*?)\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    return shlex.split(command), output


@pytest.mark.parametrize("page", [SEATS, pytest.param("docs/check.md", marks=pytest.mark.long)])
def test_example_prints_the_output_on_its_page(check, tmp_path, page):
    arguments, output = example_of(page, tmp_path)
    done = check(*arguments)
    errors = "".join(f"{finding}\n\n" for finding in output.split("\n\n") if finding.startswith("error: "))
    assert (done.returncode, done.stdout, done.stderr) == (1, output, errors)


def test_replay_repeats_the_finding_and_writes_its_report(check, tmp_path):
    output = example_of(SEATS, tmp_path)[1]
    replay = shlex.split(re.search(r"replay: palm check (.*)", output)[1])
    done = check(*replay, "--html", "pages")
    assert done.returncode == 1 and done.stdout.startswith(output.partition("  `")[0])
    [page] = (tmp_path / "pages").iterdir()
    assert "self.store.put" in page.read_text()


@pytest.mark.long
def test_replay_repeats_the_finding_whatever_the_hash_seed(check_server, service_port, tmp_path):
    def first_error(hash_seed, *arguments):
        variables = os.environ | {"PYTHONHASHSEED": hash_seed, "SERVICE_PORT": service_port}
        command = [sys.executable, "-m", "palm", *arguments, "--json"]
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, check=False)
        return json.loads(done.stdout)["errors"][0]

    found = first_error("1", "check", "servers.py:LostMailInSetOrder", "--max-runs=60")
    for hash_seed in ("2", "random"):
        assert first_error(hash_seed, *shlex.split(found["replay"])[1:]) == found


@pytest.mark.long
def test_written_test_fails_until_the_bug_is_fixed(check, tmp_path):
    arguments, _ = example_of(SEATS, tmp_path)
    check(*arguments, "--write-test", "tests/test_findings.py")
    command = [sys.executable, "-m", "pytest", "-q", "tests"]
    assert "error: race in" in subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    server = tmp_path / arguments[0]
    fixed = server.read_text().partition("        if ")[0] + "        return self.store.put_if_absent('seat', b'a')\n"
    server.write_text(fixed)
    assert subprocess.run(command, cwd=tmp_path, capture_output=True).returncode == 0


@pytest.mark.long
def test_terminal_shows_a_progress_bar(tmp_path):
    arguments, _ = example_of(SEATS, tmp_path)
    reader, terminal = pty.openpty()
    command = [sys.executable, "-m", "palm", "check", *arguments, "--max-runs=3"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"TERM": "xterm"}, stdout=subprocess.PIPE, stderr=terminal)
    assert b"3 runs" in os.read(reader, 1 << 16)
    os.close(reader), os.close(terminal)


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--call", "doubel", "{}"], "did you mean"),
        (["--call", "double", "{"], "is not JSON"),
        (["--setup", "fixtures"], "MODULE:FUNCTION"),
        (["--setup", "missing:prepare"], "No module named 'missing'"),
        (["--replay", "0"], "needs the calls"),
        (["--accept", "mail"], "not the id of a question"),
        (["--write-test", "servers.py"], "exists"),
        (["--before", "look_up", '{"currency": "a"}'], "KeyError"),
    ],
)
def test_mistake_is_one_line_and_exit_code_2(check_server, arguments, message):
    done = check_server("PartlyBroken", *arguments)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1) and message in done.stderr


@pytest.mark.parametrize(
    "before",
    [
        "",
        '[project]  # ours\nname = "shop"',
        "[tool.palm.check]",
        '[tool.palm.check]\n# why\naccepted = ["a.b:mail"]  # harmless\n[tool.other]\naccepted = []\n',
    ],
)
def test_accepting_keeps_the_rest_of_the_file(tmp_path, before):
    file = tmp_path / "pyproject.toml"
    file.write_text(before)
    old = read_accepted(file)
    for _ in range(2):
        accept(file, ["shop.pay:mail"])
    expected = tomllib.loads(before)
    expected.setdefault("tool", {})["palm"] = {"check": {"accepted": ["shop.pay:mail", *old]}}
    assert tomllib.loads(file.read_text()) == expected
    assert re.findall("#.*", file.read_text()) == re.findall("#.*", before)


def test_file_that_cannot_be_edited_stays_as_it_is(tmp_path):
    file, text = tmp_path / "pyproject.toml", "[tool]\npalm = {check = {accepted = []}}\n"
    file.write_text(text)
    with pytest.raises(BadRequest, match="yourself"):
        accept(file, ["shop.pay:mail"])
    assert file.read_text() == text


@pytest.mark.long
def test_atomic_write_passes(check, tmp_path):
    arguments, _ = example_of(SEATS, tmp_path)
    [fix] = re.findall(r"^```py\n(.*?)^```", (ROOT / SEATS).read_text(), re.DOTALL | re.MULTILINE)
    server = tmp_path / "seats.py"
    server.write_text(server.read_text().partition("    @palm.rpc")[0] + textwrap.indent(fix, "    "))
    done = check(*arguments)
    assert done.returncode == 0 and "0 errors, 0 questions. Checked 1 of 1" in done.stdout, done.stdout

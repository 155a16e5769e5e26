"""Follows the guide to property-based tests, and runs the README's test."""

from __future__ import annotations

import os
import signal
import subprocess
import textwrap
from pathlib import Path

import pytest

from tests.support.cluster import cluster
from tests.support.pages import DOCS, code_blocks, file_name, matches
from tests.support.tools import require
from tests.support.users_project import command

GUIDE = DOCS / "property-tests.md"
FEW_EXAMPLES = """
from hypothesis import settings

settings.register_profile("few", derandomize=True, max_examples={})
settings.load_profile("few")
"""
UNSHRUNK_MACHINES = """
from hypothesis import Phase
from palm.testing import machine

machine.SETTINGS = settings(machine.SETTINGS, phases=[Phase.generate])  # shrinking takes minutes
"""


@pytest.mark.long
def test_each_test_of_the_guide_fails_until_the_bug_is_fixed(tmp_path: Path) -> None:
    """Both pass after the fix, with fewer examples than the reader's. The servers are those in the examples."""
    require("postgres")
    examples = (DOCS.parent / "examples/testing/loyalty.py").read_text(encoding="utf-8")
    blocks = code_blocks(GUIDE.read_text(encoding="utf-8"))
    blocks = blocks[[text.startswith("# shop.py") for _, text in blocks].index(True) :]
    exit_codes = []
    for (language, text), (_, shown) in zip(blocks, [*blocks[1:], ("", "")], strict=True):
        if language == "python":
            (tmp_path / file_name(text)).write_text(text)
        elif language == "py" and "is_new" in text:
            fix = textwrap.indent(text, " " * 12)
            buggy = (tmp_path / "shop.py").read_text()
            bug = buggy[buggy.index("            db.execute(INSERT") : buggy.index("        time.sleep")]
            assert bug in examples and fix in examples
            (tmp_path / "shop.py").write_text(buggy.replace(bug, fix))
        elif language == "sh":
            count = 20 if "passed" in shown else 100
            (tmp_path / "conftest.py").write_text(FEW_EXAMPLES.format(count) + UNSHRUNK_MACHINES)
            done = command(tmp_path, text.strip())
            exit_codes.append(done.returncode)
            for line in shown.splitlines():
                assert line == "..." or line.strip() in done.stdout, done.stdout
    assert exit_codes == [1, 1, 0]


SHRUNK_STEPS = """
from test_kv import KvUnderFaults

state = KvUnderFaults()
calls = [(0, "write", {"value": 1}, ("pause", 8, 0)), (0, "write", {"value": 0}, None)]
state.begin(seed=0, calls=calls, closing={"write": {"value": 0}, "read": {}})
state.teardown()
"""


def test_model_of_the_guide_finds_the_bug_and_gives_the_shown_report(tmp_path: Path) -> None:
    server, machine, _, report = (text for _, text in code_blocks(GUIDE.read_text(encoding="utf-8"))[:4])
    for text in (server, machine):
        (tmp_path / file_name(text)).write_text(text)
    (tmp_path / "conftest.py").write_text(FEW_EXAMPLES.format(100) + UNSHRUNK_MACHINES)
    assert 'add `repeats = {"write"}`' in command(tmp_path, "pytest test_kv.py").stdout
    (tmp_path / "steps.py").write_text(SHRUNK_STEPS)
    assert report in command(tmp_path, "steps").stderr


BOOKINGS = """
import json, urllib.request
import palm
from hypothesis import strategies as st
from palm.testing import ModelMachine

class SoldOut(palm.ApplicationError):
    status = 409

class Bookings(palm.RegisteredServer):
    @palm.rpc
    def book(self) -> None:
        if self.store.increment("booked") > 2:
            raise SoldOut("full")

    @palm.rpc
    def pay(self) -> None:
        headers = {"Idempotency-Key": self.message.id}
        urllib.request.urlopen(urllib.request.Request("https://payments.example", b"{}", headers)).close()

exec(open("guide.py").read())
Seats.pay = lambda self: None

class BookingsUnderFaults(ModelMachine):
    server, model = Bookings, Seats
    calls = {"book": st.just({}), "pay": st.just({})}
    palm_setup, judge = palm_setup, judge

state = BookingsUnderFaults()
calls = [(0, function, {}, None) for function in ["book", "book", "book", "pay"]]
state.begin(seed=0, calls=calls, closing={"book": {}, "pay": {}})
state.teardown()
assert state.provider.charges
"""


def test_refusing_model_and_fake_provider_of_the_guide_accept_a_correct_server(tmp_path: Path) -> None:
    blocks = [text for _, text in code_blocks(GUIDE.read_text(encoding="utf-8"))]
    shown = [text for text in blocks if text.startswith(("class Seats", "class FakeProvider"))]
    (tmp_path / "guide.py").write_text("\n".join(shown))
    (tmp_path / "steps.py").write_text(BOOKINGS)
    done = command(tmp_path, "steps")
    assert done.returncode == 0, done.stderr


SHRUNK_STEPS_OF_THE_README = """
from test_likes import LikesUnderFaults

state = LikesUnderFaults()
state.begin(seed=0, calls={}, closing={{"like": {{}}}})
state.teardown()
"""


@pytest.fixture
def report_of_the_readme(tmp_path: Path) -> str:
    """Saves the README's files, and gives its first report."""
    blocks = code_blocks((DOCS.parent / "README.md").read_text(encoding="utf-8"))
    for language, text in blocks:
        if language == "python":
            (tmp_path / file_name(text)).write_text(text)
    return next(text for language, text in blocks if language == "text")


def test_example_of_the_readme_gives_the_shown_report(report_of_the_readme: str, tmp_path: Path) -> None:
    (tmp_path / "steps.py").write_text(
        SHRUNK_STEPS_OF_THE_README.format([(0, "like", {}, None), (1, "like", {}, None)])
    )
    assert report_of_the_readme in command(tmp_path, "steps").stderr


@pytest.mark.usefixtures("report_of_the_readme")
def test_first_fix_of_the_readme_gives_the_shown_report(tmp_path: Path) -> None:
    blocks = code_blocks((DOCS.parent / "README.md").read_text(encoding="utf-8"))
    loop, _ = (textwrap.indent(text, "    ") for language, text in blocks if language == "py")
    _, report = (text for language, text in blocks if language == "text")
    server = tmp_path / "likes.py"
    server.write_text(server.read_text().partition("    def like")[0] + loop)
    (tmp_path / "steps.py").write_text(SHRUNK_STEPS_OF_THE_README.format([(0, "like", {}, ("kill", 0, 8))]))
    assert matches(f"...{report}...", command(tmp_path, "steps").stderr)


@pytest.mark.usefixtures("report_of_the_readme")
def test_model_of_the_readme_finds_the_bug(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(FEW_EXAMPLES.format(100) + UNSHRUNK_MACHINES)
    done = command(tmp_path, "pytest test_likes.py")
    assert done.returncode == 1 and "which no order of the calls explains" in done.stdout, done.stdout


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_readme_runs_as_written_in_a_clone_of_the_last_commit(tmp_path: Path) -> None:
    clone, folder = tmp_path / "palm", tmp_path / "likes"
    subprocess.run([require("git"), "clone", "--quiet", DOCS.parent, clone], check=True)
    blocks = code_blocks((clone / "README.md").read_text(encoding="utf-8"))
    in_clone, install, terminals = (text for language, text in blocks if language == "sh")
    server, test = (text for language, text in blocks if language == "python")
    loop, increment = (textwrap.indent(text, "    ") for language, text in blocks if language == "py")
    race, crash = (text for language, text in blocks if language == "text")
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PYTEST", "PALM"))}
    activate = f"source '{clone}/.venv/bin/activate'\n"

    def shell(script: str, cwd: Path, exit_code: int = 0) -> str:
        done = subprocess.run(["bash", "-ec", script], cwd=cwd, env=variables, capture_output=True, text=True)
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done.stdout

    # The test command would install every extra, and so hide a dependency that `testing` lacks.
    shell(in_clone.replace("bash tools/test.sh", ""), clone)
    assert shell(install + "pwd; which pytest", clone).splitlines()[-2:] == [str(folder), f"{clone}/.venv/bin/pytest"]
    for text in (server, test):
        (folder / file_name(text)).write_text(text)

    serve, call = terminals.splitlines()
    with cluster() as running:
        connect = f"{activate}export PALM_ETCD={running.endpoint}\n"  # the default port may be another cluster's
        with subprocess.Popen(["bash", "-ec", f"{connect}exec {serve}"], cwd=folder, env=variables) as process:
            try:
                assert shell(connect + call, folder) == "1"
            finally:
                process.send_signal(signal.SIGTERM)

    before_method = server.partition("    def like")[0]
    # The seed is random, as it is for a reader. It decides which client is first, and which fault repeats the call.
    story = [
        (server, 1, race.splitlines()[0]),
        (before_method + loop, 1, crash.splitlines()[-1]),
        (before_method + increment, 0, "1 passed"),
    ]
    for source, exit_code, verdict in story:
        (folder / "likes.py").write_text(source)
        assert verdict in shell(activate + "pytest test_likes.py", folder, exit_code)

"""`palm demo` runs to completion and leaves no process behind."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from palm.core.ledger import Ledger
from palm.demo import work
from palm.process.palm_command import command, environment
from tests.support import forked
from tests.support.cluster import is_alive, palm, wait_gone, wait_until


def demo() -> subprocess.Popen[bytes]:
    return forked.Popen(command("demo", "--json"), env=environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE)


IN_A_SMALL_LIBRARY = """
import sysconfig
from tests.support import forking_palm
sysconfig.get_path = lambda name: {!r}
forking_palm.main()
"""


def test_demo_processes_a_library_and_verifies_the_totals(tmp_path: Path) -> None:
    """Every file goes through two servers, and the totals match a single-process run."""
    library = shutil.copytree(Path(json.__file__).parent, tmp_path / "json")
    (library / "old.py").write_text("print 'old'")
    program = [sys.executable, "-c", IN_A_SMALL_LIBRARY.format(str(tmp_path)), "demo", "--json"]
    completed = forked.run(program, env=environment(), capture_output=True, timeout=170)
    assert completed.returncode == 0, completed.stderr
    value = json.loads(completed.stdout)
    assert list(value) == ["messages", "seconds", "messages_per_s", "totals_match", "ledger"]
    files = len(list(library.rglob("*.py")))
    assert value["totals_match"] is True and value["messages"] == files > 5
    assert value["ledger"] == Ledger(files, files - 1, 1)._asdict()


@pytest.mark.long
def test_demo_processes_the_standard_library_by_default() -> None:
    completed = palm("demo", "--json", within_s=170)
    assert completed.returncode == 0, completed.stderr
    value = json.loads(completed.stdout)
    assert value["totals_match"] is True and value["messages"] == len(list(work.standard_library())) > 500


@pytest.mark.sample("2")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_demo_leaves_no_process_behind(number: signal.Signals) -> None:
    """After SIGINT or SIGTERM, the demo's three children are gone by the time it exits."""
    with demo() as process:
        children = _children_of(process)
        process.send_signal(number)
        # A shell shows both as 130. Python dies of the signal if it arrives while a class is being built with `exec`.
        assert process.wait(30) in (130, -signal.SIGINT)
        assert process.stderr is not None and process.stderr.read() == b""
    assert not [child for child in children if is_alive(child.pid)]


def test_killed_demo_leaves_no_process_behind() -> None:
    """SIGKILL runs none of our code, so the kernel must signal the children."""
    with demo() as process:
        children = _children_of(process)
        process.kill()
        process.wait(30)
    wait_gone(children)


@pytest.mark.long
def test_demo_reports_a_dead_server_and_cleans_up() -> None:
    """The demo prints one line, exits with 1, and leaves no process."""
    with demo() as process:
        children = _children_of(process)
        server = next(child for child in children if any("score.py" in word for word in child.cmdline()))
        server.kill()
        _, stderr = process.communicate(timeout=60)
    assert process.returncode == 1
    assert stderr.startswith(b"palm demo: ") and stderr.count(b"\n") == 1, stderr
    wait_gone(children)


def test_outline_and_score_count_functions_and_branches() -> None:
    """Methods and nested functions count too, and the longest function is reported."""
    source = b"""
class C:
    async def first(self):
        if self:
            for x in self:
                pass
        elif x:
            pass

def second():
    try:
        def third(): pass
    except ValueError:
        match x:
            case 1: pass
            case _: pass
"""
    assert json.loads(work.score(work.outline(source))) == {
        "functions": 3, "branches": 6, "longest": "second", "longest_lines": 7,
    }  # fmt: skip


def test_unparsable_file_is_recorded_by_error_type() -> None:
    """This matches what happens when a server raises the error."""
    totals = work.in_one_process({"good": b"x = 1", "bad": b"print 'old'"})
    assert list(totals.scores) == ["good"] and totals.unparsed == {"bad": "SyntaxError"}


def _children_of(process: subprocess.Popen[bytes]) -> list[psutil.Process]:
    """Return the registry and the two servers, once each has exec'd its program."""
    parent = psutil.Process(process.pid)
    wait_until(lambda: _runs(parent) == WANTED, 30, lambda: f"the demo's children run {_runs(parent)}", every_s=0.1)
    return parent.children()


WANTED = {"registry", "parse.py", "score.py"}


def _runs(parent: psutil.Process) -> set[str]:
    argv = [word for child in parent.children() for word in child.cmdline()]
    return {wanted for wanted in WANTED if any(word.endswith(wanted) or f"{wanted}:" in word for word in argv)}

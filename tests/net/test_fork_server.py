"""The fork server: each child gets its own arguments and exit code, and none outlives the server."""

from __future__ import annotations

import os
import signal
import sys
from collections import UserDict
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

import palm
from palm.net.children.fork_server import ForkedProcess, ForkServer, environment_with_palm
from tests.support.cluster import wait_gone

ECHO_PROGRAM = """
import os, sys, time
import palm
from palm.net.children.fork_server import run_fork_server
child_input, child_output = run_fork_server(int(sys.argv[1]))
word = os.read(child_input, 9)
os.write(child_output, word)
if word == b"stay":
    time.sleep(600)
sys.exit(len(word))
"""


@pytest.fixture
def server() -> Iterator[ForkServer]:
    made = ForkServer([sys.executable, "-c", ECHO_PROGRAM])
    yield made
    made.close()


def start_echo(server: ForkServer, word: bytes) -> ForkedProcess:
    """Start a child and wait until it has echoed `word`."""
    (child_input, input_writer), (output_reader, child_output) = os.pipe(), os.pipe()
    child = server.start([child_input, child_output])
    os.write(input_writer, word)
    os.close(child_output)
    assert os.read(output_reader, 9) == word
    for fd in (child_input, input_writer, output_reader):
        os.close(fd)
    return child


def test_each_child_has_its_own_input_and_exit_code(server: ForkServer) -> None:
    """Children run concurrently, and repeated waits return the same code."""
    stays, ends = start_echo(server, b"stay"), start_echo(server, b"go")
    assert ends.wait() == ends.wait(0) == ends.returncode == 2
    assert stays.poll() is None
    with pytest.raises(TimeoutError):
        stays.wait(0)
    assert os.getsid(stays.pid) == stays.pid != ends.pid
    stays.kill()
    assert stays.wait() == -signal.SIGKILL
    stays.kill()


def test_discarded_child_closes_its_socket(server: ForkServer, recwarn: pytest.WarningsRecorder) -> None:
    child = start_echo(server, b"go")
    child.wait()
    del child
    assert not [warning for warning in recwarn if "unclosed <socket" in str(warning.message)]


def test_children_end_with_the_server(server: ForkServer) -> None:
    """This includes a frozen child."""
    child = start_echo(server, b"stay")
    process = psutil.Process(child.pid)
    child.send_signal(signal.SIGSTOP)
    server.close()
    wait_gone([process])
    assert child.wait() == -signal.SIGKILL


def test_server_that_fails_to_start_is_reported(capfd: pytest.CaptureFixture[str]) -> None:
    """The server's error output stays visible on stderr."""
    broken = ForkServer([sys.executable, "-c", "import nothing_of_that_name"])
    with pytest.raises(ChildProcessError, match="fork server has exited"):
        broken.start([])
    broken.close()
    assert "nothing_of_that_name" in capfd.readouterr().err


def test_another_thread_may_change_the_environment_while_a_child_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    class Changing(UserDict):
        def __iter__(self) -> Iterator[str]:
            names = list(self.data)
            self.data.pop("GONE", None)
            return iter(names)

    monkeypatch.setattr(os, "environ", Changing(os.environ, KEPT="1", GONE="1"))
    variables = environment_with_palm()
    assert variables["KEPT"] == "1" and "GONE" not in variables


@pytest.mark.parametrize("path", ["", "src", f"/srv/src{os.pathsep}"])
def test_pythonpath_still_comes_first_in_a_child(monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    monkeypatch.setenv("PYTHONPATH", path)
    assert environment_with_palm()["PYTHONPATH"].startswith(path)


def test_child_imports_this_palm_and_not_one_on_pythonpath(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "other/palm").mkdir(parents=True)
    (tmp_path / "other/palm/__init__.py").touch()
    paths = [str(tmp_path / "src"), str(tmp_path / "other")]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(paths))
    root = str(Path(palm.__file__).resolve().parents[1])
    assert environment_with_palm()["PYTHONPATH"].split(os.pathsep) == [paths[0], root, paths[1]]

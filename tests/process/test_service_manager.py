"""A server under a service manager: readiness notification, health checks and shutdown."""

from __future__ import annotations

import signal
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from palm import Client
from palm.net.system.temp_folder import locked_temp_folder
from palm.process.health import ProbeServer, ProbeState
from palm.process.stopping import SIGNALS, stop_signals
from tests.support.cluster import Cluster, Running, palm, wait_until
from tests.support.forking_cluster import forking_cluster

SERVER = """
import os, time, palm
from palm import RegisteredServer

class Unit(RegisteredServer):
    def here(self, message):
        while not os.path.exists(message):
            time.sleep(0.01)
        return b"done"

    @palm.function(process=True)
    def in_child(self, message):
        return self.here(message)
"""
WITHOUT_CHILD = ("--functions", "here")


@pytest.fixture(scope="module")
def made() -> Iterator[Cluster]:
    with forking_cluster() as one:
        yield one


@pytest.fixture
def script(tmp_path: Path) -> str:
    path = tmp_path / "unit.py"
    path.write_text(SERVER)
    return str(path)


@pytest.fixture
def manager(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """A service manager's notification socket."""
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as heard:
        is_abstract = request.param == "abstract"
        monkeypatch.setenv("NOTIFY_SOCKET", f"{'@' * is_abstract}{folder}/notify")
        heard.bind(f"{chr(0) * is_abstract}{folder}/notify")
        heard.settimeout(60)
        yield heard


def in_flight(client: Client) -> int:
    return sum(one.pong.in_flight for one in client.survey() if one.pong is not None)


def start_unit(made: Cluster, script: str, workers: int, *options: str) -> Running:
    """Start a supervisor with that many workers, or a server without a supervisor if the number is 0."""
    return made.start("run", script, *options, *(["--workers", str(workers)] if workers else []))


def stop(unit: Running) -> None:
    """Send SIGTERM to every process of the unit, and twice to the first, as systemd and `timeout` do."""
    first = psutil.Process(unit.pid)
    for process in (first, *first.children(recursive=True), first):
        process.send_signal(signal.SIGTERM)


@pytest.mark.parametrize(("manager", "workers"), [("path", 0), ("abstract", 2)], indirect=["manager"])
def test_unit_notifies_readiness_and_finishes_its_work_on_stop(
    made: Cluster, manager: socket.socket, script: str, workers: int, tmp_path: Path
) -> None:
    """Each notification is sent once, whatever the number of workers. Calls in child processes also finish."""
    unit = start_unit(made, script, workers)
    assert manager.recv(100) == b"READY=1"
    assert unit.output.count("serves at") == max(workers, 1)
    calls = [made.start("call", f"unit.{function}", str(tmp_path / "go")) for function in ("here", "in_child")]
    with Client(made.endpoint) as client:
        wait_until(lambda: in_flight(client) == 2, 30, lambda: "the calls did not come")
    stop(unit)
    assert manager.recv(100) == b"STOPPING=1"
    (tmp_path / "go").touch()
    assert unit.wait() == 0 and "stopped at once" not in unit.output
    assert [(call.wait(), call.output) for call in calls] == [(0, "done")] * 2
    manager.setblocking(False)
    with pytest.raises(BlockingIOError):
        manager.recv(100)


@pytest.mark.parametrize("workers", [0, 1])
def test_server_drains_on_sighup(made: Cluster, script: str, workers: int, tmp_path: Path) -> None:
    """Closing a terminal window or an ssh connection sends SIGHUP."""
    unit = start_unit(made, script, workers, *WITHOUT_CHILD)
    unit.wait_for("serves at")
    call = made.start("call", "unit.here", str(tmp_path / "go"))
    with Client(made.endpoint) as client:
        wait_until(lambda: in_flight(client) == 1, 30, lambda: "the call did not come")
    unit.process.send_signal(signal.SIGHUP)
    unit.wait_for("drains")
    (tmp_path / "go").touch()
    assert (unit.wait(), call.wait(), call.output) == (0, 0, "done")


def test_sighup_is_left_alone_if_ignored_or_handled(monkeypatch: pytest.MonkeyPatch) -> None:
    """`nohup` ignores it, and a program may use it to reload its settings."""
    monkeypatch.setattr(signal, "getsignal", lambda number: signal.SIG_DFL)
    assert signal.SIGHUP in stop_signals()
    for handler in (signal.SIG_IGN, print):
        monkeypatch.setattr(signal, "getsignal", lambda number, handler=handler: handler)
        assert stop_signals() == SIGNALS


@pytest.mark.parametrize("folder", ["/var/folders/zz/zyxvpxvq6csfxvn_n0000000000000/T", f"/srv/{'deep/' * 40}"])
def test_socket_paths_fit_the_system_limit(folder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This covers the sockets for `palm health` and for other languages, even with a long TMPDIR."""
    monkeypatch.setattr(tempfile, "tempdir", folder)
    path = ProbeServer("s" * 128, "0" * 22, ProbeState).path
    assert len(path) <= 103 and path.startswith(folder if len(folder) < 50 else "/tmp")
    monkeypatch.setattr(tempfile, "tempdir", f"/srv/{'deep/' * 40}")
    with locked_temp_folder() as own, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{own}/worker")


def test_health_reports_whether_local_instances_accept_messages(
    made: Cluster, monkeypatch: pytest.MonkeyPatch, script: str, tmp_path: Path
) -> None:
    """The exit code reflects healthy, stopped, draining and missing instances, without using the registry."""

    def health(*arguments: str) -> tuple[int, str]:
        done = palm("health", *arguments)
        return done.returncode, done.stdout.decode()

    with tempfile.TemporaryDirectory() as folder, Client(made.endpoint) as client:
        monkeypatch.setenv("TMPDIR", folder)
        nothing = (1, "no server is running on this machine (only processes with your user and TMPDIR are found)\n")
        assert health() == nothing
        unit = made.serve(*WITHOUT_CHILD, script=script)
        wait_until(lambda: health("unit")[0] == 0, 30, lambda: health("unit")[1])  # probes begin after "serves at"
        assert health()[1].endswith("takes messages\n")
        assert health("other")[1].startswith("no instance of other is running")
        unit.process.send_signal(signal.SIGSTOP)
        wait_until(lambda: psutil.Process(unit.pid).status() == psutil.STATUS_STOPPED, 30, lambda: "it has not stopped")
        assert "does not answer within 0.2 s" in health("--timeout", "0.2")[1]
        unit.process.send_signal(signal.SIGCONT)
        call = made.start("call", "unit.here", str(tmp_path / "go"))
        wait_until(lambda: in_flight(client) == 1, 30, lambda: "the call did not come")
        unit.interrupt()
        unit.wait_for("drains")
        code, said = health("unit")
        assert code == 1 and "takes no messages" in said
        (tmp_path / "go").touch()
        assert call.wait() == unit.wait() == 0
        killed = made.serve(*WITHOUT_CHILD, script=script)
        killed.kill()
        assert health() == nothing

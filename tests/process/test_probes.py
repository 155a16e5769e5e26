"""Liveness and readiness of real processes, as `palm health`, `palm ps` and the supervisor see them."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from palm import Client, DeadLettered, HandlerFailed
from tests.support.cluster import Cluster, palm, wait_until
from tests.support.forking_cluster import forking_cluster
from tests.support.proxy import proxy_to

SERVER = """
import ctypes, os, sqlite3, threading, time, palm

class Pages(palm.RegisteredServer):
    def __init__(self):
        self.connection = sqlite3.connect(":memory:")  # works only on this thread

    @palm.health_check(interval=0.05)
    def database(self):
        self.connection.execute("SELECT * FROM gone" if os.path.exists({outage!r}) else "SELECT 1")

    @palm.function(timeout=1)
    def fetch(self, page):
        if page == b"silent":
            threading.Event().wait()
        return b"%d" % os.getpid()

    def solve(self, message):
        ctypes.PyDLL(None).sleep(600)  # in C, without releasing the GIL

    @palm.function(process=True)
    def words(self, message):
        while True:
            yield b"%d" % os.getpid()
            time.sleep(0.02)
"""


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A cluster whose instances are the only ones that `palm health` finds."""
    with tempfile.TemporaryDirectory() as folder, forking_cluster() as one:
        monkeypatch.setenv("TMPDIR", folder)
        yield one


@pytest.fixture
def script(tmp_path: Path) -> str:
    (tmp_path / "pages.py").write_text(SERVER.format(outage=str(tmp_path / "outage")))
    return str(tmp_path / "pages.py")


def test_failing_health_check_fails_readiness_but_not_liveness(made: Cluster, script: str, tmp_path: Path) -> None:
    """The probe and `palm ps` give the reason, and everything recovers with the database."""
    running = made.serve("--functions", "fetch", script=script)
    wait_until(lambda: palm("health", "--ready").returncode == 0, 30, lambda: running.output)
    (tmp_path / "outage").touch()
    running.wait_for("is unhealthy")

    ready, alive = palm("health", "--ready"), palm("health")
    assert (ready.returncode, alive.returncode) == (1, 0) and b"no such table: gone" in ready.stdout
    [listed] = json.loads(made.palm("ps", "--json").stdout)
    assert listed["state"] == "unhealthy" and "no such table: gone" in listed["detail"]

    (tmp_path / "outage").unlink()
    with Client(made.endpoint) as client:
        assert client.call("pages.fetch", b"") == b"%d" % running.pid
    assert palm("health", "--ready").returncode == 0


def test_instance_that_cannot_register_is_alive_but_not_ready(made: Cluster, script: str) -> None:
    running = made.serve("--functions", "fetch", script=script)
    made.registry.kill()
    wait_until(lambda: b"not ready: cannot register: no etcd" in palm("health", "--ready").stdout, 30, str, every_s=1)
    assert (palm("health", "--ready").returncode, palm("health").returncode) == (1, 0)
    assert b"not ready: cannot register" in made.palm("why").stdout
    made.start_registry()
    wait_until(lambda: palm("health", "--ready").returncode == 0, 30, lambda: running.output, every_s=0.5)


@pytest.mark.long
def test_why_on_another_machine_names_an_instance_that_cannot_register(
    made: Cluster, script: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with proxy_to(made.endpoint) as proxy, tempfile.TemporaryDirectory() as other_machine:
        direct, made.endpoint = made.endpoint, proxy.endpoint
        running = made.serve("--functions", "fetch", script=script)
        made.endpoint = direct
        monkeypatch.setenv("TMPDIR", other_machine)
        proxy.cut(refuse=True)
        wait_until(lambda: b"cannot register: no etcd" in made.palm("why").stdout, 60, lambda: running.output)
        running.kill()
        assert made.palm("why", "--json").stdout.strip() == b"[]"


@pytest.mark.long
def test_restart_keeps_the_old_worker_if_the_new_one_is_unhealthy(made: Cluster, script: str) -> None:
    running = made.serve(script=script)
    Path(script).write_text(SERVER.format(outage="/"))
    failed = made.palm("restart", "pages", "--timeout", "8")
    assert failed.returncode == 1 and b"did not pass its health checks within 8 s" in failed.stderr
    with Client(made.endpoint) as client:
        assert client.call("pages.fetch", b"") == b"%d" % running.pid


def test_hung_worker_is_replaced_with_its_store(made: Cluster, script: str) -> None:
    running = made.serve("--workers", "1", "--functions", "fetch", script=script)
    with Client(made.endpoint) as client:
        client.store("pages").put("colour", b"red")
        first = client.call("pages.fetch", b"")
        assert first != b"%d" % running.pid, "--workers 1 starts a supervisor"
        with pytest.raises(HandlerFailed, match="timeout"):
            client.call("pages.fetch", b"silent")
        assert client.call("pages.fetch", b"") != first
        assert client.store("pages").get("colour") == b"red"
    assert "fetch has not returned 5 s after its timeout of 1 s" in running.output
    wait_until(lambda: palm("health").returncode == 0, 30, lambda: running.output)


@pytest.mark.long
def test_hung_process_without_workers_fails_liveness_and_tells_systemd(
    made: Cluster, script: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd, tempfile.TemporaryDirectory() as folder:
        systemd.bind(f"{folder}/notify")
        systemd.settimeout(60)
        monkeypatch.setenv("NOTIFY_SOCKET", f"{folder}/notify")
        made.serve(script=script)
        assert made.palm("call", "pages.fetch", "silent").returncode == 1
        assert [systemd.recv(100) for _ in range(2)] == [b"READY=1", b"WATCHDOG=trigger"]
    probe = palm("health")
    assert probe.returncode == 1 and b"must be restarted: function fetch has not returned" in probe.stdout


@pytest.mark.long
def test_function_that_holds_the_gil_is_not_reported_as_deaths(made: Cluster, script: str) -> None:
    """The simulator has no GIL."""
    instances = [made.serve(script=script) for _ in range(3)]
    with Client(made.endpoint, dead_letters="") as client, pytest.raises(DeadLettered, match=r"GIL.*process=True"):
        client.call("pages.solve", b"", timeout=90)
    assert all(one.process.poll() is None for one in instances)


@pytest.mark.long
def test_child_process_is_not_killed_for_an_abandoned_stream(made: Cluster, script: str) -> None:
    running = made.serve(script=script)
    with Client(made.endpoint) as client:
        for _ in range(2):
            words = client.stream("pages.words", b"")
            assert len({next(words) for _ in range(60)}) == 1
            words.close()
    assert "was killed" not in running.output


def test_health_finds_the_instance_again_after_its_temporary_folder_is_emptied(made: Cluster, script: str) -> None:
    running = made.serve("--functions", "fetch", script=script)
    folder = Path(os.environ["TMPDIR"], f"palm-{os.getuid()}")
    for clean in (lambda: None, lambda: next(folder.iterdir()).unlink(), lambda: shutil.rmtree(folder.parent)):
        clean()
        wait_until(lambda: any(folder.glob("pages.*")), 30, lambda: running.output)
        wait_until(lambda: palm("health", "--ready").returncode == 0, 30, lambda: running.output)
    running.interrupt()
    assert running.wait() == 0 and list(folder.iterdir()) == []


BLOCKING_SERVER = """
import asyncio, os, time, palm

class Reports(palm.RegisteredServer):
    async def follow(self, message):
        await asyncio.Event().wait()

    async def export(self, path):
        async def write():
            while not os.path.exists(path):
                time.sleep(0.01)
        await asyncio.gather(write())

    async def notify(self, message): ...

    def count(self, message): ...
"""


def test_blocked_loop_is_named_and_claims_only_plain_tasks_until_it_turns(made: Cluster, tmp_path: Path) -> None:
    def detail() -> str:
        return json.loads(made.palm("ps", "--json").stdout)[0]["detail"]

    journal, release = str(tmp_path / "journal.db"), tmp_path / "release"
    (tmp_path / "reports.py").write_text(BLOCKING_SERVER)
    made.serve("--journal", journal, script=str(tmp_path / "reports.py"))
    with Client(made.endpoint, journal=journal) as client:
        follow = client.enqueue("reports.follow", b"")
        wait_until(lambda: follow.state == "running", 30, lambda: follow.state)
        client.enqueue("reports.export", bytes(release))
        wait_until(lambda: detail().startswith("in export for"), 30, detail)
        notify = client.enqueue("reports.notify", b"")
        for _ in range(2):
            client.enqueue("reports.count", b"").result(timeout=30)
        assert notify.state == "waiting"
        release.touch()
        notify.result(timeout=30)


@pytest.mark.parametrize("workers", [0, 1, 2])
def test_user_signal_without_a_handler_does_what_the_manual_says(made: Cluster, script: str, workers: int) -> None:
    options = ("--workers", str(workers)) if workers else ()
    running = made.serve("--functions", "fetch", *options, script=script)
    wait_until(lambda: palm("health").stdout.count(b"takes") == max(workers, 1), 30, lambda: running.output)
    os.kill(running.pid, signal.SIGUSR1)
    if workers == 1:
        running.wait_for("was killed by SIGUSR1")
        running.wait_for("serves at", 2)
    else:
        assert running.wait() == -signal.SIGUSR1
        wait_until(lambda: running.output.count("is drained") == workers, 30, lambda: running.output)

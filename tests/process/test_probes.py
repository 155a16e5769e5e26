"""Liveness and readiness of real processes, as `palm health`, `palm ps` and the supervisor see them."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from palm import Client
from tests.support.cluster import Cluster, cluster, palm, wait_until

SERVER = """
import os, sqlite3, threading, palm
from palm.runtime.user_code.health_checks import health_check

class Pages(palm.RegisteredServer):
    def __init__(self):
        self.connection = sqlite3.connect(":memory:")  # works only on this thread

    @health_check(interval=0.05)
    def database(self):
        self.connection.execute("SELECT * FROM gone" if os.path.exists({outage!r}) else "SELECT 1")

    @palm.function(timeout=1)
    def fetch(self, page):
        if page == b"silent":
            threading.Event().wait()
        return b"%d" % os.getpid()
"""


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A cluster whose instances are the only ones that `palm health` finds."""
    with tempfile.TemporaryDirectory() as folder, cluster() as one:
        monkeypatch.setenv("TMPDIR", folder)
        yield one


@pytest.fixture
def script(tmp_path: Path) -> str:
    (tmp_path / "pages.py").write_text(SERVER.format(outage=str(tmp_path / "outage")))
    return str(tmp_path / "pages.py")


def test_failing_health_check_fails_readiness_but_not_liveness(made: Cluster, script: str, tmp_path: Path) -> None:
    """The probe and `palm ps` give the reason, and everything recovers with the database."""
    running = made.serve(script=script)
    wait_until(lambda: palm("health", "--ready").returncode == 0, 30, lambda: running.said)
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


@pytest.mark.long
def test_restart_keeps_the_old_worker_if_the_new_one_is_unhealthy(made: Cluster, script: str) -> None:
    running = made.serve(script=script)
    Path(script).write_text(SERVER.format(outage="/"))
    failed = made.palm("restart", "pages", "--timeout", "8")
    assert failed.returncode == 1 and b"did not pass its health checks within 8 s" in failed.stderr
    with Client(made.endpoint) as client:
        assert client.call("pages.fetch", b"") == b"%d" % running.pid

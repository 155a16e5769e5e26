"""A supervisor without `--preload` loads the program too, but must not keep the locks that its worker needs."""

from __future__ import annotations

import signal
import sys

import duckdb
import pytest

from palm.errors import HandlerFailed
from tests.process.test_preload import App, app, kill
from tests.process.test_restarts import stop_cleanly

__all__ = ["app"]  # a fixture

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists a process's locks")

DATABASE = """
import duckdb
db = duckdb.connect(str(FOLDER / "data"))
db.execute("CREATE TABLE IF NOT EXISTS starts (pid int)")
signal.signal(signal.SIGHUP, lambda *_: print("hangup in", os.getpid(), flush=True))
"""


@pytest.mark.parametrize("is_script", [False, True], ids=["palm run", "script"])
def test_only_worker_can_write_to_duckdb_and_return_after_a_crash(app: App, is_script: bool) -> None:
    app.write(top=DATABASE, init="db.execute('INSERT INTO starts VALUES (?)', [os.getpid()])")
    target, script = ([], str(app.file)) if is_script else ([str(app.file)], "")
    running = app.running = app.cluster.start("run", *target, "--workers", "1", script=script)
    [first] = app.workers(1)
    kill(first)
    [second] = app.workers(1)
    running.process.send_signal(signal.SIGHUP)
    running.wait_for(f"hangup in {second}")
    stop_cleanly(running)
    with duckdb.connect(app.folder / "data") as db:
        assert db.execute("SELECT pid FROM starts").fetchall() == [(first,), (second,)]


def test_reload_stops_the_old_worker_first(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(app.folder)
    app.write(1, DATABASE)
    app.running = app.cluster.start("run", str(app.file), "--reload")
    assert app.reports(1) == [1]
    app.write(2, DATABASE)
    app.running.wait_for("serves at", 2)
    assert app.reports(1) == [2]


def test_worker_that_holds_the_lock_outlasts_a_failed_restart_but_not_a_hang(app: App) -> None:
    app.write(top=DATABASE)
    hanging = "    @palm.function(timeout=0.1)\n    def hang(self, message): time.sleep(1000)\n\n    def relay("
    app.file.write_text(app.file.read_text().replace("    def relay(", hanging))
    app.running = app.cluster.start("run", str(app.file), "--workers", "1", "--drain", "1")
    [first] = app.workers(1)
    assert app.restart() and app.workers(1) == [first]
    with pytest.raises(HandlerFailed):
        app.client.call("app.hang", b"")
    app.running.wait_for("serves at", 2)
    assert app.workers(1) != [first]


def test_supervisor_below_another_stays_connected_to_it(app: App) -> None:
    app.write(top="import fcntl; fcntl.flock(kept := open(FOLDER / 'lock', 'w'), fcntl.LOCK_EX | fcntl.LOCK_NB)")
    (other := app.folder / "other.py").write_text(
        "import palm\nclass Other(palm.RegisteredServer):\n    def echo(self, message): return message"
    )
    app.running = app.cluster.start("run", str(app.file), str(other), "--workers", "1")
    app.workers()
    stop_cleanly(app.running)

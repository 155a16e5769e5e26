"""`palm run --preload` runs the hooks of `os.register_at_fork` as if the template had forked each worker directly."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.process.test_preload import App, app, kill
from tests.process.test_restarts import stop_cleanly
from tests.support.cluster import START_S

__all__ = ["app"]  # a fixture

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="--preload needs Linux")

HOOKS = """
CALLS = []
def hook(name):
    return lambda: (CALLS.append([name, os.getpid()]), print("hook", name, flush=True))
os.register_at_fork(before=hook("before"), after_in_parent=hook("parent"), after_in_child=hook("child"))
"""


def test_hooks_run_in_the_template_once_for_each_worker(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)

    def earlier_forks() -> list[int]:
        workers, template, counts = app.workers(), app.imports()[-1], []
        for worker, calls in zip(workers, app.reports(), strict=True):
            counts.append(len(calls) // 2 - 1)
            earlier = [["before", template], ["parent", template]] * counts[-1]
            assert calls == [*earlier, ["before", template], ["child", worker]]
        return sorted(counts)

    app.write("CALLS", HOOKS)
    running = app.start()
    assert earlier_forks() == [0, 1]
    kill(app.workers()[0])
    assert earlier_forks()[-1] == 2
    assert app.restart() == ""
    assert earlier_forks() == [0, 1]
    stop_cleanly(running)
    assert running.output.count("hook before") == running.output.count("hook parent") == 5


def test_worker_keeps_the_line_buffering_that_its_hook_has_set(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    hook = "import sys; os.register_at_fork(after_in_child=lambda: sys.stdout.reconfigure(line_buffering=True))"
    app.write("sys.stdout.line_buffering", hook)
    running = app.start()
    assert app.reports() == [True, True]
    stop_cleanly(running)


def test_program_that_replaces_fork_is_advised_to_use_a_hook(app: App) -> None:
    app.write(top="real_fork = os.fork; os.fork = lambda: real_fork()")
    running = app.start()
    running.wait_for("do that with os.register_at_fork instead")
    app.workers()
    stop_cleanly(running)


BUSY_THREAD = """
import os, sys, threading
from palm.process.preload.orphan import fork_orphan

def spin():
    while True:
        pass

sys.setswitchinterval(1e-6)
threading.Thread(target=spin, daemon=True).start()
for _ in range(50):
    if not fork_orphan(lambda: None):
        os.write(1, b"x")
        os._exit(0)
"""


def test_fork_succeeds_while_another_thread_waits_for_the_gil() -> None:
    done = subprocess.run([sys.executable, "-c", BUSY_THREAD], capture_output=True, timeout=4 * START_S, check=True)
    assert done.stdout == b"x" * 50

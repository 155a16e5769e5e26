"""`palm run --preload` runs the hooks of `os.register_at_fork` as if the template had forked each worker directly."""

from __future__ import annotations

import os
import signal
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


def test_program_that_replaces_fork_gets_workers_without_preloading(app: App) -> None:
    replacing = "real_fork = os.fork; os.fork = lambda: real_fork()"
    app.write(top=replacing)
    running = app.start()
    kill(app.workers()[0])
    assert set(app.workers()) < set(app.imports())
    assert running.output.count("without preloading, because") == 1 and "has replaced os.fork" in running.output
    app.write(1)
    assert app.restart() == ""
    assert app.reports() == [1, 1] and not set(app.workers()) & set(app.imports())
    stop_cleanly(running)


CONNECTING = """
import socket
POOL = []
os.register_at_fork({hook}=lambda: POOL or POOL.append(socket.create_server(("127.0.0.1", 0))))
"""


@pytest.mark.parametrize("hook", ["before", "after_in_parent"])
def test_template_that_a_hook_has_connected_is_replaced(app: App, hook: str) -> None:
    app.write("[one.getsockname()[1] for one in POOL]", CONNECTING.format(hook=hook))
    running = app.start()
    kill(app.workers()[0])
    first, second = app.reports()
    assert not set(first) & set(second) and len(first) == len(second) == (hook == "before")
    assert len(app.imports()) == 3 and "cannot be started" not in running.output
    assert "has left a socket bound to 127.0.0.1" in running.output
    stop_cleanly(running)


def test_dead_worker_returns_even_if_the_next_template_is_refused(app: App) -> None:
    running = app.start(workers=1)
    [worker] = app.workers(1)
    app.write(1, top="import socket; kept = socket.socket()")
    kill(*app.imports())
    kill(worker)
    assert app.reports(1) == [1]
    assert "starting a worker without preloading" in running.output


CALLBACKS = """
import gc
CALLS = []
def on_signal(*_):
    CALLS.append("signal")
signal.signal(signal.SIGCHLD, on_signal)
signal.signal(signal.SIGUSR1, on_signal)
gc.callbacks.append(lambda *_: CALLS.append("gc"))
os.register_at_fork(before=lambda: CALLS.append("fork"), after_in_child=lambda: CALLS.append("child"))

def report():
    in_template = CALLS[CALLS.index("fork") : CALLS.index("child")]
    CALLS.clear()
    gc.collect()
    return [sorted(set(in_template)), CALLS[:1], signal.getsignal(signal.SIGUSR1) is on_signal]
"""


def test_signal_handlers_and_gc_callbacks_run_only_in_workers(app: App) -> None:
    app.write("report()", CALLBACKS)
    app.start()
    worker = app.workers()[0]
    os.kill(*app.imports(), signal.SIGUSR1)
    kill(worker)
    assert app.reports() == [[["fork"], ["gc"], True]] * 2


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

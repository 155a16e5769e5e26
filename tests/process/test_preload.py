"""`palm run --preload` on real processes."""

from __future__ import annotations

import json
import os
import random
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from palm import Client
from tests.process.test_restarts import never_without_instance, stop_cleanly
from tests.support.cluster import LETTERS, START_S, Cluster, Running, cluster, is_alive, wait_gone, wait_until
from tests.support.examples import seeds

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="--preload needs Linux")

SERVER = """
import json, logging, os, pathlib, random, signal, time, palm

FOLDER = pathlib.Path(__file__).parent
HAS_CHILD = False
with open(FOLDER / "imports", "a") as file:
    print(os.getpid(), file=file)
{top}

class App(palm.{kind}):
    def __init__(self):
        {init}
        (FOLDER / f"{{os.getpid()}}.json").write_text(json.dumps({report}))

    def version(self, message):
        time.sleep(0.02)
        return b"served"

    def relay(self, message):
        logging.getLogger("shop").warning("relaying")
        return self.call("app.parent", message)

    @palm.function(process=HAS_CHILD)
    def parent(self, message):
        return b"%d" % os.getppid()

palm.run_server(App)
"""


class App:
    """A server's file and processes. Each worker evaluates the expression `report` at its start."""

    def __init__(self, cluster: Cluster, client: Client, folder: Path) -> None:
        self.cluster, self.client, self.folder = cluster, client, folder
        self.file = folder / "server.py"
        self.write()

    def write(self, report: object = 0, top: str = "", init: str = "", kind: str = "RegisteredServer") -> None:
        self.file.write_text(SERVER.format(report=report, top=top, init=init, kind=kind))

    def start(self, *options: str, workers: int = 2) -> Running:
        self.running = self.cluster.start("run", str(self.file), "--workers", str(workers), "--preload", *options)
        return self.running

    def imports(self) -> list[int]:
        return list(map(int, (self.folder / "imports").read_text().split()))

    def workers(self, count: int = 2) -> list[int]:
        found = []

        def are_serving() -> bool:
            found[:] = [one.pid for one in self.client.instances() if not one.draining and is_alive(one.pid)]
            return len(found) == count

        wait_until(are_serving, START_S, lambda: self.running.output)
        return sorted(found)

    def reports(self, count: int = 2) -> list:
        return [json.loads((self.folder / f"{pid}.json").read_text()) for pid in self.workers(count)]

    def restart(self, *options: str) -> str:
        """Return the error, if any."""
        done = self.cluster.palm("restart", "app", *options)
        return done.stderr.decode() if done.returncode else ""


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    with cluster() as made, Client(made.endpoint) as client:
        yield App(made, client, tmp_path)


def kill(pid: int) -> None:
    process = psutil.Process(pid)
    process.kill()
    wait_gone([process])


def test_workers_share_one_import_but_not_their_random_numbers(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    top = """
THREADS, TABLE, FORKS = os.environ["OMP_NUM_THREADS"], b"x" * 100_000_000, []
os.register_at_fork(after_in_child=lambda: FORKS.append(1))
import numpy.random
print("imported")
"""
    app.write("[random.random(), numpy.random.random(), FORKS]", top)
    running = app.start()
    first, second = app.reports()
    assert first[0] != second[0] and first[1] != second[1]
    assert first[2] == second[2] == [1]
    assert len(app.imports()) == 1
    assert all(psutil.Process(pid).memory_full_info().uss < 50e6 for pid in app.workers())
    stop_cleanly(running)
    assert running.output.count("imported") == 1 and "native threads" not in running.output


@pytest.mark.model
@pytest.mark.parametrize("seed", seeds(6))
def test_workers_run_the_code_of_the_last_successful_restart(app: App, seed: int) -> None:
    """Restarts, broken releases and deaths come in any order, while the file on disk changes and calls continue."""
    broken = {
        "KeyError": {"top": "raise KeyError"},
        "ValueError": {"init": "raise ValueError"},
        "a socket": {"top": "import socket; kept = socket.socket()"},
    }
    steps = ["restart", "crash", "lose the template", *broken]
    random.Random(seed).shuffle(steps)
    running, expected = app.start(), 0
    app.workers()
    with never_without_instance(app.client, "app"):
        for version, step in enumerate([*steps, "crash"], 1):
            workers, imports = app.workers(), len(app.imports())
            app.write(version, **broken.get(step, {}))
            if step == "restart":
                assert app.restart() == ""
                expected = version
            elif step == "crash":
                kill(workers[0])
            elif step == "lose the template":
                app.write(expected)
                kill(*filter(is_alive, app.imports()))
                kill(workers[0])
                assert workers[1] in app.workers()
            else:
                assert step in app.restart()
                assert app.workers() == workers
            assert app.reports() == [expected] * 2, (step, running.output)
            assert len(app.imports()) == imports + (step != "crash")
            wait_until(lambda: len(psutil.Process(running.pid).children()) == 3, START_S, lambda: running.output)
    assert "a new one loads the code on disk" in running.output
    stop_cleanly(running)


def test_restart_during_recycling_leaves_no_old_code(app: App) -> None:
    """The recycled worker's successor has been forked from the old template before the restart begins."""
    app.write(1, init="while (FOLDER / 'hold').exists(): time.sleep(0.02)")
    running = app.start("--max-messages", "1", workers=1)
    app.workers(1)
    (app.folder / "hold").touch()
    app.client.call("app.version", b"")
    running.wait_for("replacing")
    app.write(2)
    restart = app.cluster.start("restart", "app")
    wait_until(lambda: app.client.instances()[0].restart.state == "starting", START_S, lambda: restart.output)
    (app.folder / "hold").unlink()
    assert restart.wait() == 0, restart.output
    assert app.reports(1) == [2]


def test_worker_that_is_still_starting_gets_the_new_code(app: App) -> None:
    app.write(1, init="if (FOLDER / 'hold').exists(): print('held', flush=True); time.sleep(600)")
    running = app.start()
    leaving = app.workers()[0]
    (app.folder / "hold").touch()
    os.kill(leaving, signal.SIGTERM)
    running.wait_for("held")
    app.write(2)
    assert app.restart() == ""
    assert app.reports() == [2, 2]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
@pytest.mark.parametrize("moment", ["import", "init", "restart"])
def test_nothing_outlives_the_supervisor(app: App, moment: str, number: signal.Signals) -> None:
    hang = "print('hanging', flush=True); time.sleep(600)"
    app.write(top=hang * (moment == "import"), init=hang * (moment == "init"))
    running = app.start()
    if moment == "restart":
        app.workers()
        app.write(top=hang)
        app.cluster.start("restart", "app")
    running.wait_for("hanging", 2 if moment == "init" else 1)
    descendants = psutil.Process(running.pid).children(recursive=True)
    running.process.send_signal(number)
    assert running.wait() == (0 if number == signal.SIGTERM else -number), running.output
    wait_gone(descendants)


def test_restart_gives_up_on_an_import_that_hangs(app: App) -> None:
    app.start()
    workers = app.workers()
    app.write(top="time.sleep(600)")
    assert "did not load the program within 0.5 s" in app.restart("--timeout", "0.5")
    assert app.workers() == workers


@pytest.mark.long
def test_frozen_template_is_replaced(app: App) -> None:
    running = app.start()
    workers = app.workers()
    os.kill(*app.imports(), signal.SIGSTOP)
    kill(workers[0])
    assert workers[1] in app.workers()
    stop_cleanly(running)


def test_tasks_children_logs_and_counters_work_in_a_secure_cluster(app: App) -> None:
    assert app.cluster.palm("secure", "on").returncode == 0
    app.write(top="HAS_CHILD = True")
    journal = f"sqlite:///{app.folder}/journal.db"
    running = app.start("--journal", journal, "--json-logs")
    workers = app.workers()
    with Client(app.cluster.endpoint, journal=journal) as client:
        assert int(client.enqueue("app.relay", b"").result(timeout=START_S)) in workers
    instances = json.loads(app.cluster.palm("ps", "--json").stdout)
    assert sum(instance["handled"] for instance in instances) >= 2
    peers = {one.peer for one in app.client.instances()}
    stop_cleanly(running)
    [line] = [line for line in map(json.loads, running.output.splitlines()) if line["message"] == "relaying"]
    assert line["server"] == "app" and line["instance"] in peers


def test_script_of_a_parallel_server_gets_a_leader_besides_its_workers(app: App) -> None:
    app.write(kind="ButterflyServer")
    app.running = app.cluster.start("run", "--workers", "2", "--preload", script=str(app.file))
    assert not set(app.workers(3)) & set(app.imports())
    stop_cleanly(app.running)


def test_sighup_reaches_the_handler_of_an_only_worker(app: App) -> None:
    app.write(top="signal.signal(signal.SIGHUP, lambda *_: print('hangup in', os.getpid(), flush=True))")
    running = app.start(workers=1)
    [worker] = app.workers(1)
    running.process.send_signal(signal.SIGHUP)
    running.wait_for(f"hangup in {worker}")


HAZARDS = {
    "the thread 'poller'": "import threading; threading.Thread(target=time.sleep, args=[600], name='poller').start()",
    "a socket bound to 127.0.0.1": "import socket; kept = socket.create_server(('127.0.0.1', 0))",
    "a socket connected to 127.0.0.1": "import socket; kept = socket.create_connection(ETCD.split(':'))",
    "an event loop": "import asyncio; kept = asyncio.new_event_loop()",
    "an open SQLite connection": "import gc, sqlite3; kept = sqlite3.connect(FOLDER / 'db'); gc.freeze()",
    "gRPC": "import grpc; kept = grpc.insecure_channel(ETCD)",
    "ZeroMQ": "import zmq; kept = zmq.Context()",
    "a connected PALM client": "kept = palm.Client(ETCD); kept.instances()",
    "a ProcessPoolExecutor": "import concurrent.futures; kept = concurrent.futures.ProcessPoolExecutor()",
    "the subprocess 'cat'": "import subprocess; kept = subprocess.Popen('cat', stdin=subprocess.PIPE)",
    "the native thread": "import polars; polars.DataFrame({'a': [2, 1]}).sort('a')",
}


@pytest.mark.parametrize("cause", HAZARDS)
def test_import_that_cannot_be_forked_is_refused(app: App, cause: str) -> None:
    app.write(top=f"ETCD = {app.cluster.endpoint!r}; {HAZARDS[cause]}")
    running = app.start()
    assert running.wait() == 2, running.output
    [line] = running.output.splitlines()
    assert cause in line and "__init__" in line


def test_import_that_has_closed_everything_is_accepted(app: App) -> None:
    top = f"""
import concurrent.futures, grpc, multiprocessing.forkserver, socket, sqlite3, subprocess, threading, zmq
with palm.Client({app.cluster.endpoint!r}) as closed:
    closed.instances()
client = palm.Client({app.cluster.endpoint!r})
(connection := sqlite3.connect(FOLDER / "db")).close()
sqlite3.connect(FOLDER / "db").execute("select 1")
socket.socket().close()
(context := zmq.Context()).term()
(thread := threading.Thread()).start()
thread.join()
(pool := concurrent.futures.ProcessPoolExecutor()).shutdown()
os.waitid(os.P_PID, (zombie := subprocess.Popen("true")).pid, os.WEXITED | os.WNOWAIT)
multiprocessing.forkserver.ensure_running()  # with the resource tracker, as a finished pool leaves them
"""
    app.write("len(client.instances())", top)
    running = app.start()
    app.workers()
    stop_cleanly(running)


def test_unnamed_native_thread_gets_a_warning(app: App) -> None:
    top = "from ctypes import *; libc = CDLL(None); libc.pthread_create(byref(c_ulong()), None, libc.pause, None)"
    app.write(top=top)
    running = app.start()
    app.workers()
    assert running.output.count("has left native threads (1)") == 1


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ([LETTERS], "--workers"),
        ([LETTERS, "--workers", "2", "--reload"], "--reload"),
        (["a.py", "b.py", "--workers", "2", "--reload"], "--reload"),
        (["exec: sh", "--workers", "2"], "Python"),
        (["a.py", "--workers", "2"], "there is no file"),
    ],
)
def test_unsuitable_options_are_refused(app: App, arguments: list[str], cause: str) -> None:
    done = app.cluster.palm("run", *arguments, "--preload")
    [line] = done.stderr.decode().splitlines()
    assert done.returncode == 2 and cause in line


def test_macos_is_refused(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "support/mac"))
    running = app.cluster.start("run", "--workers", "2", "--preload", script=str(app.file), fresh=True)
    assert running.wait() == 2 and "needs Linux" in running.output

"""`palm run` as real processes: start, drain, stop at once, workers, and what does not start."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import psutil
import pytest

from palm import Client
from palm.cli.main import main
from palm.observe.machine import cores
from tests.support.cluster import LETTERS, Cluster, cluster, is_alive, palm, wait_gone, wait_until

CLASS = "import palm\nclass S(palm.RegisteredServer): "


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("import no_such_module\n", ["ModuleNotFoundError", "no_such_module", "line 1"]),
        ("def broken(:\n", ["SyntaxError", "line 1"]),
        ("def f(x): pass\n", ["server.py has no server: ", "run_server", "Functions are methods: class Name("]),
        (f"{CLASS}pass\n", ["offers no function"]),
        (f"{CLASS}\n def f(self): pass\n", ["'f' of class S does not take one payload", "def f(self, payload)"]),
        (f"{CLASS}\n def f(self, x, y): pass\n", ["missing a required argument: 'y'", "a list, a dict or a dataclass"]),
        (
            f"{CLASS}\n def __init__(self, x): pass\n f = print\n",
            ["class S must be constructible without arguments", "'x'"],
        ),
        (f"{CLASS}\n def __init__(self): {{}}['a']\n f = print\n", ["S() raised KeyError: 'a'", "server.py, line 3"]),
        (
            f"{CLASS}\n def __init__(self): __import__('json').loads('')\n f = print\n",
            ["JSONDecodeError", "server.py, line 3"],
        ),
        (f"{CLASS}\n @palm.function(retries=-1)\n def f(self, x): pass\n", ["retries is -1", "server.py, line 3"]),
        (f"{CLASS}f = print\npalm.run_server(S, 'my server')\n", ["server 'my server' is not a name"]),
    ],
)
def test_a_file_that_holds_no_server_is_said_in_one_line(tmp_path: Path, text: str, words: list[str]) -> None:
    """A server.py that does not import, or serves nothing: file, line and cause, and no traceback."""
    path = tmp_path / "server.py"
    path.write_text(text)
    done = palm("run", str(path), "--etcd", "127.0.0.1:1")
    said = done.stderr.decode()
    assert done.returncode in (1, 2) and said.count("\n") == 1, said
    assert all(word in said for word in words), said


@pytest.mark.parametrize("name", ["no_such_server", "no_such.server", "server.txt"])
def test_what_is_neither_file_nor_module_is_named(name: str) -> None:
    """Without a line of the standard library, where nothing is wrong."""
    done = palm("run", name, "--etcd", "127.0.0.1:1")
    said = done.stderr.decode()
    assert (done.returncode, said.count("\n")) == (2, 1)
    assert f"there is no module '{name}' (a file is named with its .py" in said


def test_a_script_runs_as_palm_run_does() -> None:
    """`python server.py run` and `palm run server.py` are two instances of one server, with the same functions."""
    with cluster() as made:
        made.serve()
        made.start("run", script=LETTERS).wait_for("serves at")
        with Client(made.endpoint) as client:
            first, second = client.instances()
        assert first.functions == second.functions and first.server == second.server == "letters"
        assert first.peer != second.peer


ITSELF = """\
import json, os, pickle, sys
from dataclasses import dataclass
from multiprocessing import get_context
import palm
os.chdir(os.path.dirname(os.path.abspath(__file__)))

@dataclass
class Order:
    inner: "Inner"

@dataclass
class Inner:
    number: int

def facts():
    order = pickle.loads(pickle.dumps(Order(Inner(7))))
    return [order.inner.number, sys.path[0], __file__, os.getcwd(), os.path.basename(sys.argv[0]), *sys.argv[1:2]]

class Shop(palm.RegisteredServer):
    def here(self, order: Order) -> list:
        return facts()

    @palm.function(process=True)
    def apart(self, order: Order) -> list:
        return facts()

    def spawned(self, order: Order) -> list:
        with get_context("spawn").Pool(1) as pool:
            return pool.apply(facts)

palm.run_server(Shop, "shop")
"""


def test_a_file_is_served_as_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`palm run` gives its code what `python` does: in the server, in a child of it, and in one that the code starts.
    It is called like a module of Python's, and goes to another directory."""
    (tmp_path / "my shop").mkdir()
    (tmp_path / "my shop" / "queue.py").write_text(ITSELF)
    monkeypatch.chdir(tmp_path)
    with cluster() as made:
        script = made.start("run", script="my shop/queue.py")
        made.start("run", "my shop/queue.py", "--name", "run", "--workers", "2").wait_for("serves at", times=2)
        script.wait_for("serves at")
        folder = str(tmp_path / "my shop")
        with Client(made.endpoint) as client:
            for function in ("here", "apart", "spawned"):
                said = [client.call(f"{server}.{function}", b'{"inner": {"number": 1}}') for server in ("shop", "run")]
                assert [json.loads(one) for one in said] == [
                    [7, folder, f"{folder}/queue.py", folder, "queue.py", "run"]
                ] * 2


def test_ctrl_c_drains() -> None:
    """What was taken is finished and handed over, the instance takes leave of the registry, and the exit code is 0."""
    with cluster() as made:
        server = made.serve()
        call = made.start("call", "letters.nap", "2")
        _wait_in_flight(made, 1)
        server.interrupt()
        assert server.wait() == 0
        assert "drains: 1 in flight" in server.said and server.said.rstrip().endswith("is drained")
        assert call.wait() == 0 and call.said == "2"
        with Client(made.endpoint) as client:
            assert client.instances() == []


def test_a_server_of_the_same_name_with_other_functions_is_named() -> None:
    """Two projects on one machine share its registry: each would get messages of the other, without a word."""
    with cluster() as made:
        first, like = made.serve("--functions", "shout"), made.serve("--functions", "shout")
        made.serve("--functions", "echo").wait_for("has other functions (shout), and both get messages")
        assert "other functions" not in first.said + like.said


def test_ctrl_c_before_it_serves_is_no_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    """Half of a start is imports."""

    def interrupted(name: str) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("palm.cli.main.import_module", interrupted)
    assert main(["run", LETTERS]) == 130


def test_a_second_ctrl_c_stops_at_once() -> None:
    """Who does not want to wait for a long call need not."""
    with cluster() as made:
        server = made.serve()
        made.start("call", "letters.nap", "60")
        _wait_in_flight(made, 1)
        server.interrupt()
        server.wait_for("drains: 1 in flight")
        server.interrupt()
        assert server.wait() == 130 and "stopped at once" in server.said


def test_a_drain_that_takes_too_long_is_given_up() -> None:
    """After --drain seconds the process ends with code 3 and says so."""
    with cluster() as made:
        server = made.serve("--drain", "1")
        made.start("call", "letters.nap", "60")
        _wait_in_flight(made, 1)
        server.interrupt()
        assert server.wait() == 3
        assert "gave up draining after 1 s" in server.said


NEVER_ENDS = """
import asyncio, time
from palm import RegisteredServer
from palm.process import process

process.END_S = 0.5

class Letters(RegisteredServer):
    async def nap(self, message):
        await asyncio.to_thread(time.sleep, float(message))
"""


def test_what_had_its_time_does_not_keep_the_process(tmp_path: Path) -> None:
    """Python would wait for that thread."""
    script = tmp_path / "letters.py"
    script.write_text(NEVER_ENDS)
    with cluster() as made:
        server = made.serve("--drain", "0.5", script=str(script))
        made.start("call", "letters.nap", "600")
        _wait_in_flight(made, 1)
        server.interrupt()
        assert server.wait() == 3 and "still running after 0.5 s: asyncio_0" in server.said


HAS_A_THREAD = """
import atexit, threading, time
from palm import RegisteredServer
from palm.process import process

process.END_S = 0.1

class Letters(RegisteredServer):
    def on_start(self):
        atexit.register(self.close)
        threading.Thread(target=self.write, name="of-mine").start()

    def close(self):
        time.sleep(0.5)
        print("the book is closed", flush=True)

    def write(self):
        threading.main_thread().join()
        time.sleep(0.5)
        print("the last page is written", flush=True)

    def nap(self, message):
        return message
"""


def test_user_code_has_the_time_that_it_needs_to_end(tmp_path: Path) -> None:
    script = tmp_path / "letters.py"
    script.write_text(HAS_A_THREAD)
    with cluster() as made:
        server = made.serve(script=str(script))
        server.interrupt()
        assert server.wait() == 0
        assert "after them: of-mine" in server.said
        assert "the last page is written" in server.said and "the book is closed" in server.said


def test_a_dead_worker_is_started_again() -> None:
    """--workers 2: the supervisor says why one ended and after which pause another starts; Ctrl-C drains them all."""
    with cluster() as made:
        supervisor = made.start("run", LETTERS, "--workers", "2")
        supervisor.wait_for("serves at", times=2)
        victim, other = psutil.Process(supervisor.pid).children()
        victim.kill()
        supervisor.wait_for("serves at", times=3)
        assert f"(pid {victim.pid}) was killed by SIGKILL" in supervisor.said
        assert "a new one starts in 0.5 s" in supervisor.said
        workers = psutil.Process(supervisor.pid).children()
        assert other in workers and len(workers) == 2
        threads = {worker.environ()["OMP_NUM_THREADS"] for worker in workers}
        assert threads == {str(max(1, cores() // 2))}, "they share the cores"
        with Client(made.endpoint) as client:
            assert client.call("letters.shout", b"x") == b"X"
        supervisor.interrupt()
        assert supervisor.wait() == 0
        assert supervisor.said.count("is drained") == 2 and not any(is_alive(worker.pid) for worker in workers)


TWO = """
from palm import RegisteredServer

class First(RegisteredServer):
    def up(self, message):
        return message.upper()

class Second(RegisteredServer):
    def twice(self, message):
        return 2 * message
"""


def test_several_servers_run_by_one_command(tmp_path: Path) -> None:
    """Each in a process of its own, or in several; one that dies is started again, and Ctrl-C drains them all."""
    path = tmp_path / "two servers.py"
    path.write_text(TWO)
    with cluster() as made:
        all_of_them = made.start("run", f"{path}:First", f"{path}:Second", "--workers", "2")
        all_of_them.wait_for("serves at", times=4)
        with Client(made.endpoint) as client:
            assert client.call(["first.up", "second.twice"], b"a") == b"AA"
            first, _ = psutil.Process(all_of_them.pid).children()
            first.kill()
            assert f"{path}:First (pid {first.pid}) was killed" in all_of_them.wait_for("a new one starts")
            all_of_them.wait_for("serves at", times=6)
            assert client.call(["first.up", "second.twice"], b"b") == b"BB"
        all_of_them.interrupt()
        assert all_of_them.wait() == 0
        wrong = made.palm("run", f"{path}:First", f"{path}:Second", "--name", "one")
        assert (wrong.returncode, wrong.stderr.count(b"\n")) == (2, 1) and b"--name is for one server" in wrong.stderr


def test_a_class_that_cannot_be_served_ends_the_supervisor(tmp_path: Path) -> None:
    """Another start would change nothing; one whose constructor raises is started again, as what it needs may come."""
    path = tmp_path / "server.py"
    path.write_text(f"{CLASS}pass\n")
    with cluster() as made:
        supervisor = made.start("run", str(path), "--workers", "2")
        assert supervisor.wait() == 2
        assert "offers no function" in supervisor.said and "a new one starts" not in supervisor.said
        path.write_text(f"{CLASS}\n def __init__(self): {{}}['a']\n f = print\n")
        made.start("run", str(path), "--workers", "2").wait_for("a new one starts")


def test_a_worker_that_keeps_dying_is_started_less_and_less_often(tmp_path: Path) -> None:
    """The pause doubles from one death to the next."""
    path = tmp_path / "server.py"
    path.write_text(
        "import os, threading\nfrom palm import RegisteredServer, run_server\n"
        "class S(RegisteredServer):\n"
        "    def __init__(self): threading.Timer(0.2, os._exit, [9]).start()\n"
        "    def f(self, message): return message\n"
        "run_server(S, 's', ['f'])\n"
    )
    with cluster() as made:
        supervisor = made.start("run", str(path), "--workers", "2")
        said = supervisor.wait_for("starts in 1 s")
        assert "exited with code 9" in said and "starts in 0.5 s" in said
        supervisor.interrupt()
        supervisor.wait()


def test_a_killed_supervisor_takes_its_workers_along() -> None:
    """SIGKILL runs no code of ours: the kernel tells the workers, who drain."""
    with cluster() as made:
        supervisor = made.start("run", LETTERS, "--workers", "2")
        supervisor.wait_for("serves at", times=2)
        workers = psutil.Process(supervisor.pid).children()
        os.kill(supervisor.pid, signal.SIGKILL)
        supervisor.process.wait()
        wait_gone(workers)


def test_an_option_that_makes_no_sense_ends_with_2() -> None:
    """One line of usage, no traceback."""
    done = palm("run", LETTERS, "--workers", "0")
    assert done.returncode == 2 and b"not a number from 1 to 1024" in done.stderr


def test_a_registry_that_is_not_there_is_said() -> None:
    """A server does not start without one; it names what it tried."""
    done = palm("run", LETTERS, "--etcd", "127.0.0.1:1")
    assert done.returncode == 1 and done.stderr.count(b"\n") == 1
    assert b"127.0.0.1:1" in done.stderr


def _wait_in_flight(made: Cluster, count: int) -> None:
    """Until the instances say that they have taken that many."""
    with Client(made.endpoint) as client:
        wait_until(
            lambda: sum(standing.pong.in_flight for standing in client.survey() if standing.pong) == count,
            20,
            lambda: f"never {count} in flight",
        )

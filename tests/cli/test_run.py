"""`palm run` as real processes: startup, draining, forced stops, workers and startup errors."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest

from palm import Client
from palm.cli.main import main
from palm.net.system.machine import cores
from tests.support.cluster import LETTERS, Cluster, cluster, is_alive, palm, wait_gone, wait_until
from tests.support.etcd import free_ports
from tests.support.forking_cluster import children_of, forking_cluster

CLASS = "import palm\nclass S(palm.RegisteredServer): "


@pytest.mark.parametrize(
    ("text", "fragments"),
    [
        ("import no_such_module\n", ["ModuleNotFoundError", "no_such_module", "line 1"]),
        ("def broken(:\n", ["SyntaxError", "line 1"]),
        ("def f(x): pass\n", ["server.py has no server: ", "run_server", "Functions are methods: class Name("]),
        (f"{CLASS}pass\n", ["offers no function"]),
        (f"{CLASS}\n def f(self): pass\n", ["'f' of class S does not take one payload", "def f(self, payload)"]),
        (
            f"{CLASS}\n def f(self, x, y): pass\n",
            ["missing a required argument: 'y'", "one list, a dict or a dataclass"],
        ),
        (f"{CLASS}\n def f(self, request, context): pass\n", ["remove `context`, and use `self.message`"]),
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
def test_invalid_server_file_is_one_line(tmp_path: Path, text: str, fragments: list[str]) -> None:
    """If the file fails to import or defines no server, the error gives the file, line and cause without a
    traceback.
    """
    path = tmp_path / "server.py"
    path.write_text(text)
    completed = palm("run", str(path), "--etcd", "127.0.0.1:1")
    output = completed.stderr.decode()
    assert completed.returncode in (1, 2) and output.count("\n") == 1, output
    assert all(fragment in output for fragment in fragments), output


@pytest.mark.parametrize("name", ["no_such_server", "no_such.server", "server.txt"])
def test_unknown_file_or_module_is_reported(name: str) -> None:
    """The error must not point to a line in the standard library."""
    completed = palm("run", name, "--etcd", "127.0.0.1:1")
    output = completed.stderr.decode()
    assert (completed.returncode, output.count("\n")) == (2, 1)
    assert f"there is no module '{name}' (to run a file, include its .py suffix" in output


def test_script_and_palm_run_start_the_same_server() -> None:
    """`python server.py run` and `palm run server.py` are two instances of one server, with the same functions."""
    with cluster() as real_cluster:
        real_cluster.serve()
        real_cluster.start("run", script=LETTERS).wait_for("serves at")
        with Client(real_cluster.endpoint) as client:
            first, second = client.instances()
        assert first.functions == second.functions and first.server == second.server == "letters"
        assert first.peer != second.peer


@pytest.mark.parametrize("options", [(), ("--workers", "2")])
def test_startup_lists_the_functions_but_no_helper(options: tuple[str, ...], tmp_path: Path) -> None:
    """A public method is a function without a decorator, so its author must be able to notice that."""
    methods = "\n @palm.rpc\n def order(self): pass\n def charge(self, card): pass\n def _refund(self, card): pass\n"
    (tmp_path / "shop.py").write_text(CLASS + methods)
    with cluster() as real_cluster:
        output = real_cluster.start("run", str(tmp_path / "shop.py"), *options).wait_for("serves at")
    assert "(order, charge) serves at" in output and "_refund" not in output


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


def test_palm_run_gives_a_file_the_same_environment_as_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds in the server, in its children, and in processes that user code starts. The file shadows a standard
    module and changes directory.
    """
    (tmp_path / "my shop").mkdir()
    (tmp_path / "my shop" / "queue.py").write_text(ITSELF)
    monkeypatch.chdir(tmp_path)
    with cluster() as real_cluster:
        script = real_cluster.start("run", script="my shop/queue.py", fresh=True)
        real_cluster.start("run", "my shop/queue.py", "--name", "run", "--workers", "1").wait_for("serves at")
        script.wait_for("serves at")
        folder = str(tmp_path / "my shop")
        with Client(real_cluster.endpoint) as client:
            for function in ("here", "apart", "spawned"):
                output = [
                    client.call(f"{server}.{function}", b'{"inner": {"number": 1}}') for server in ("shop", "run")
                ]
                assert [json.loads(one) for one in output] == [
                    [7, folder, f"{folder}/queue.py", folder, "queue.py", "run"]
                ] * 2


def test_ctrl_c_drains() -> None:
    """The instance finishes and delivers accepted messages, deregisters, and exits with 0."""
    with cluster() as real_cluster:
        server = real_cluster.serve()
        call = real_cluster.start("call", "letters.nap", "2")
        _wait_in_flight(real_cluster, 1)
        server.interrupt()
        assert server.wait() == 0
        assert "drains: 1 in flight" in server.output and server.output.rstrip().endswith("is drained")
        assert call.wait() == 0 and call.output == "2"
        with Client(real_cluster.endpoint) as client:
            assert client.instances() == []


def test_same_name_with_different_functions_logs_a_warning() -> None:
    """Two projects on one machine share a registry, and would silently get each other's messages."""
    with cluster() as real_cluster:
        first, like = real_cluster.serve("--functions", "shout"), real_cluster.serve("--functions", "shout")
        real_cluster.serve("--functions", "echo").wait_for("has other functions (shout), and both get messages")
        assert "other functions" not in first.output + like.output


def test_ctrl_c_during_startup_prints_no_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    """Imports take half of the startup time."""

    def interrupted(name: str) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("palm.cli.main.import_module", interrupted)
    assert main(["run", LETTERS]) == 130


def test_second_ctrl_c_stops_immediately() -> None:
    with cluster() as real_cluster:
        server = real_cluster.serve()
        real_cluster.start("call", "letters.nap", "60")
        _wait_in_flight(real_cluster, 1)
        server.interrupt()
        server.wait_for("drains: 1 in flight")
        server.interrupt()
        assert server.wait() == 130 and "stopped at once" in server.output


def test_drain_gives_up_after_its_timeout() -> None:
    """After `--drain` seconds, the process reports the timeout and exits with 3."""
    with cluster() as real_cluster:
        server = real_cluster.serve("--drain", "1")
        real_cluster.start("call", "letters.nap", "60")
        _wait_in_flight(real_cluster, 1)
        server.interrupt()
        assert server.wait() == 3
        assert "gave up draining after 1 s" in server.output


NEVER_ENDS = """
import asyncio, time
from palm import RegisteredServer
from palm.process import process

process.EXIT_TIMEOUT_S = 0.5

class Letters(RegisteredServer):
    async def nap(self, message):
        await asyncio.to_thread(time.sleep, float(message))
"""


def test_thread_that_outlasts_the_drain_does_not_block_exit(tmp_path: Path) -> None:
    """Python would normally wait for that thread."""
    script = tmp_path / "letters.py"
    script.write_text(NEVER_ENDS)
    with cluster() as real_cluster:
        server = real_cluster.serve("--drain", "0.5", script=str(script))
        real_cluster.start("call", "letters.nap", "600")
        _wait_in_flight(real_cluster, 1)
        server.interrupt()
        assert server.wait() == 3 and "still running after 0.5 s: asyncio_0" in server.output


HAS_A_THREAD = """
import atexit, threading, time
from palm import RegisteredServer
from palm.process import process

process.EXIT_TIMEOUT_S = 0.1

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


def test_user_threads_can_finish_before_exit(tmp_path: Path) -> None:
    script = tmp_path / "letters.py"
    script.write_text(HAS_A_THREAD)
    with cluster() as real_cluster:
        server = real_cluster.serve(script=str(script))
        server.interrupt()
        assert server.wait() == 0
        assert "before exiting: of-mine" in server.output
        assert "the last page is written" in server.output and "the book is closed" in server.output


PRINTS_ITS_THREADS = """
import os
from palm import RegisteredServer

class Letters(RegisteredServer):
    def __init__(self):
        print(f"<{os.environ['OMP_NUM_THREADS']} threads>", flush=True)

    def shout(self, message):
        return message.upper()
"""


def test_dead_worker_is_restarted(tmp_path: Path) -> None:
    """The supervisor reports the cause and the delay before the restart. Ctrl-C drains all workers."""
    path = tmp_path / "server.py"
    path.write_text(PRINTS_ITS_THREADS)
    with forking_cluster() as real_cluster:
        supervisor = real_cluster.start("run", str(path), "--workers", "2")
        supervisor.wait_for("serves at", times=2)
        victim, other = children_of(supervisor.pid)
        victim.kill()
        supervisor.wait_for("serves at", times=3)
        assert f"(pid {victim.pid}) was killed by SIGKILL" in supervisor.output
        assert "a new one starts in 0.5 s" in supervisor.output
        workers = children_of(supervisor.pid)
        assert other in workers and len(workers) == 2
        assert supervisor.output.count(f"<{max(1, cores() // 2)} threads>") == 3, "the workers must share the cores"
        with Client(real_cluster.endpoint) as client:
            assert client.call("letters.shout", b"x") == b"X"
        supervisor.interrupt()
        assert supervisor.wait() == 0
        assert supervisor.output.count("is drained") == 2 and not any(is_alive(worker.pid) for worker in workers)


TWO = """
from palm import RegisteredServer

class First(RegisteredServer):
    def up(self, message):
        return message.upper()

class Second(RegisteredServer):
    def twice(self, message):
        return 2 * message
"""


def test_one_command_runs_several_servers(tmp_path: Path) -> None:
    """Each server has its own processes. A dead one is restarted, and Ctrl-C drains them all."""
    path = tmp_path / "two servers.py"
    path.write_text(TWO)
    with forking_cluster() as real_cluster:
        all_of_them = real_cluster.start("run", f"{path}:First", f"{path}:Second", "--workers", "1")
        all_of_them.wait_for("serves at", times=2)
        with Client(real_cluster.endpoint) as client:
            assert client.call(["first.up", "second.twice"], b"a") == b"AA"
            first, second = children_of(all_of_them.pid)
            assert len(children_of(first.pid)) == len(children_of(second.pid)) == 1, "a supervisor for each server"
            first.kill()
            assert f"{path}:First (pid {first.pid}) was killed" in all_of_them.wait_for("a new one starts")
            all_of_them.wait_for("serves at", times=3)
            assert client.call(["first.up", "second.twice"], b"b") == b"BB"
        all_of_them.interrupt()
        assert all_of_them.wait() == 0
        wrong = real_cluster.palm("run", f"{path}:First", f"{path}:Second", "--name", "one")
        assert (wrong.returncode, wrong.stderr.count(b"\n")) == (
            2,
            1,
        ) and b"--name needs a single server" in wrong.stderr


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("raise ConnectionRefusedError", 1),
        ("import sqlite3; sqlite3.connect('/no/db')", 1),
        ("import nothing", 2),
        ("(", 2),
    ],
)
def test_file_that_may_load_later_gives_a_code_that_is_restarted(tmp_path: Path, line: str, code: int) -> None:
    (tmp_path / "server.py").write_text(line)
    assert palm("run", str(tmp_path / "server.py"), "--etcd", "127.0.0.1:1").returncode == code


@pytest.mark.parametrize(("program", "code"), [("false", 1), ("sh -c 'kill -9 $$'", 1), ("true", 2), ("nothing", 2)])
def test_external_program_that_may_start_later_gives_a_code_that_is_restarted(program: str, code: int) -> None:
    assert palm("run", f"exec:{program}", "--etcd", "127.0.0.1:1").returncode == code


def test_invalid_server_class_stops_the_supervisor(tmp_path: Path) -> None:
    """A restart would not help. A constructor that raises is retried, because its dependencies may become available."""
    path = tmp_path / "server.py"
    path.write_text(f"{CLASS}pass\n")
    with forking_cluster() as real_cluster:
        supervisor = real_cluster.start("run", str(path), "--workers", "2")
        assert supervisor.wait() == 2
        assert "offers no function" in supervisor.output and "a new one starts" not in supervisor.output
        path.write_text(f"{CLASS}\n def __init__(self): {{}}['a']\n f = print\n")
        real_cluster.start("run", str(path), "--workers", "1").wait_for("a new one starts")


def test_crash_looping_worker_is_restarted_with_backoff(tmp_path: Path) -> None:
    """The delay doubles after each crash."""
    path = tmp_path / "server.py"
    path.write_text(
        "import os, threading\nfrom palm import RegisteredServer, run_server\n"
        "class S(RegisteredServer):\n"
        "    def __init__(self): threading.Timer(0.2, os._exit, [9]).start()\n"
        "    def f(self, message): return message\n"
        "run_server(S, 's', ['f'])\n"
    )
    with forking_cluster() as real_cluster:
        supervisor = real_cluster.start("run", str(path), "--workers", "1")
        output = supervisor.wait_for("starts in 1 s")
        assert "exited with code 9" in output and "starts in 0.5 s" in output
        supervisor.interrupt()
        supervisor.wait()


def test_workers_exit_when_the_supervisor_is_killed() -> None:
    """SIGKILL runs none of our code, so the kernel signals the workers, which drain."""
    with forking_cluster() as real_cluster:
        supervisor = real_cluster.start("run", LETTERS, "--workers", "1")
        supervisor.wait_for("serves at")
        workers = children_of(supervisor.pid)
        os.kill(supervisor.pid, signal.SIGKILL)
        supervisor.process.wait()
        wait_gone(workers)


def test_supervisor_forwards_signals_to_its_only_worker(tmp_path: Path) -> None:
    """SIGHUP stops a server unless its file installs a handler when it is imported."""
    path = tmp_path / "server.py"
    path.write_text(
        "import os, signal, palm\n"
        "def note(number, frame): os.write(1, b'signal %d in %d\\n' % (number, os.getpid()))\n"
        "signal.signal(signal.SIGHUP, note)\n"
        "class S(palm.RegisteredServer):\n"
        "    def __init__(self): signal.signal(signal.SIGUSR1, note)\n"
        "    def f(self, message): return message\n"
    )
    with forking_cluster() as real_cluster:
        supervisor = real_cluster.start("run", str(path), "--workers", "1")
        supervisor.wait_for("serves at")
        [worker] = children_of(supervisor.pid)
        for number in signal.SIGUSR1, signal.SIGHUP:
            os.kill(supervisor.pid, number)
            supervisor.wait_for(f"signal {number} in {worker.pid}")
        assert supervisor.process.poll() is None


def test_idle_server_runs_a_handler_whose_signal_does_not_interrupt_the_main_thread(tmp_path: Path) -> None:
    """The same happens by chance if a signal arrives just before the main thread begins to wait."""
    path = tmp_path / "server.py"
    path.write_text(
        "import os, signal, threading, palm\n"
        "signal.signal(signal.SIGUSR1, lambda *_: os.write(1, b'handled\\n'))\n"
        "def signal_this_thread():\n"
        f"    open({str(tmp_path / 'fifo')!r}).read()\n"
        "    signal.raise_signal(signal.SIGUSR1)\n"
        "class S(palm.RegisteredServer):\n"
        "    def f(self, message) -> None: threading.Thread(target=signal_this_thread).start()\n"
    )
    os.mkfifo(tmp_path / "fifo")
    with forking_cluster() as real_cluster, Client(real_cluster.endpoint) as client:
        server = real_cluster.serve(script=str(path))
        client.call("s.f", b"")
        (tmp_path / "fifo").write_text("")
        server.wait_for("handled")


def test_invalid_option_exits_with_2() -> None:
    completed = palm("run", LETTERS, "--workers", "0")
    assert completed.returncode == 2 and b"not a number from 1 to 1024" in completed.stderr


def test_missing_registry_is_reported() -> None:
    """The server does not start, and the error names the endpoint."""
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    completed = palm("run", LETTERS, "--etcd", endpoint)
    assert completed.returncode == 1 and completed.stderr.count(b"\n") == 1
    assert endpoint.encode() in completed.stderr


def _wait_in_flight(real_cluster: Cluster, count: int) -> None:
    """Wait until the instances report `count` messages in flight."""
    with Client(real_cluster.endpoint) as client:
        wait_until(
            lambda: sum(standing.pong.in_flight for standing in client.survey() if standing.pong) == count,
            20,
            lambda: f"never {count} in flight",
        )

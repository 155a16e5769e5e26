"""User code can fork, start processes, set signal handlers and keep thread-bound objects, like any program."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from palm import Client
from tests.support import ordinary
from tests.support.cluster import Cluster, Running, cluster, is_alive, wait_until
from tests.support.forking_cluster import forking_cluster

ENDS = b"[0, 3, -15, -15, -15, -15]"


@pytest.fixture(scope="module")
def deployment() -> Iterator[Cluster]:
    with forking_cluster() as deployment:
        yield deployment


@pytest.fixture(scope="module")
def server(deployment: Cluster) -> Running:
    return deployment.serve(script=ordinary.__file__)


@pytest.fixture(scope="module")
def client(deployment: Cluster, server: Running) -> Iterator[Client]:
    with Client(deployment.endpoint, timeout=60) as client:
        yield client


@pytest.mark.parametrize(
    ("function", "message", "result"),
    [
        ("ends", b"fork", ENDS),
        ("ends", b"spawn", ENDS),
        ("ends", b"forkserver", ENDS),
        ("ends_async", b"fork", ENDS),
        ("pools", b"fork", b"[[0, 1, 4, 9], [0, 1, 4, 9]]"),
        ("pools", b"spawn", b"[[0, 1, 4, 9], [0, 1, 4, 9]]"),
        ("commands", b"", b"[-15, -15]"),
    ],
)
def test_function_can_start_and_stop_processes(
    client: Client, server: Running, function: str, message: bytes, result: bytes
) -> None:
    """The processes end normally or by a signal, and the server keeps running."""
    assert client.call(f"ordinary.{function}", message) == result
    assert client.call("ordinary.pid", b"") == b"%d" % server.pid


def test_forked_child_can_create_a_client(deployment: Cluster, client: Client, server: Running) -> None:
    """The child calls the server that forked it."""
    assert client.call("ordinary.asks", deployment.endpoint.encode()) == b"%d" % server.pid


@pytest.mark.parametrize("function", ["forks", "forks_async", "forks_in_child"])
def test_forked_child_exits_when_its_function_ends(client: Client, function: str) -> None:
    """The child exits as a normal program would, and never receives or answers a message."""
    own, zeros, ones = [repr(codes).encode() for codes in ([*range(5)], [0] * 5, [1] * 5)]
    messages = [b"_exit", b"exit", b"return", b"raise", b"exit with text"]
    assert list(client.map(messages, f"ordinary.{function}", ordered=True)) == [own, own, zeros, ones, ones]


def test_thread_bound_object_from_init_is_usable_in_functions(client: Client) -> None:
    """The object is a database connection bound to the thread that opened it, and `on_start` uses it too."""
    assert list(client.map([b"x"] * 3, "ordinary.add", ordered=True)) == [
        b"%d made in __init__" % count for count in (2, 3, 4)
    ]


def test_function_can_set_an_alarm(client: Client) -> None:
    """Only the main thread can handle signals, and PALM must not mistake the function's signals for its own."""
    assert client.call("ordinary.alarm", b"") == b"rang after 1"


def test_child_that_outlives_the_server_does_not_hold_its_port(deployment: Cluster, client: Client) -> None:
    """Clients would otherwise connect to a server that no longer exists."""
    server = deployment.serve("--name", "parent", "--functions", "stays", script=ordinary.__file__)
    [address] = [instance.address for instance in client.instances() if instance.server == "parent"]
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    child = int(client.call("parent.stays", b""))
    try:
        server.process.send_signal(signal.SIGTERM)
        assert server.wait() == 0 and is_alive(child)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((host, int(port)))
    finally:
        os.kill(child, signal.SIGKILL)


def test_processes_started_in_a_child_end_with_it(deployment: Cluster, client: Client) -> None:
    """Processes started by a `process=True` function end even if the server is killed."""
    server = deployment.serve("--name", "killed", script=ordinary.__file__)
    started = [int(pid) for pid in client.call("killed.starts_grandchildren", b"").split()]
    assert all(map(is_alive, started))
    server.kill()
    wait_until(lambda: not any(map(is_alive, started)), 20, lambda: f"of {started} some live")


LOCKS = """
import asyncio, fcntl, os, sys
from palm.net.storage import LmdbStorage
from palm.net.system import forks
from palm.net.system.temp_folder import locked_temp_folder

async def main():
    forks.install_hooks(lambda: None)
    (started, report_start), (ended, report_end) = os.pipe(), os.pipe()
    first = LmdbStorage(sys.argv[1], "server")
    with locked_temp_folder() as folder:
        handle = os.open(folder, os.O_RDONLY)
        if not os.fork():
            os.close(report_end)
            reused = [os.open(os.devnull, os.O_RDONLY) for _ in range(20)]
            if os.fork():
                os.wait()
            else:
                os.write(report_start, b"%d" % len(list(map(os.fstat, reused))))
                os.read(ended, 1)
            os._exit(0)
        os.close(report_start)
        assert os.read(started, 2) == b"20", "the grandchild has closed its parent's own files"
    fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    await first.aclose()
    assert LmdbStorage(sys.argv[1], "server").path == first.path

asyncio.run(main())
"""


def test_forked_child_holds_none_of_the_servers_locks(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", LOCKS, tmp_path], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


UNDER_UVLOOP = """
import asyncio, os, uvloop
from palm.net.threads.coroutine_loop import CoroutineLoop

async def fork(item):
    if not (pid := os.fork()):
        os._exit(0)
    os.waitpid(pid, 0)
    return type(asyncio.get_running_loop()).__module__

asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
loop = CoroutineLoop()
loop.start(fork, [None], lambda index, result: print(result), loop.stop, None)
loop.run()
"""


def test_fork_under_uvloop_logs_no_error() -> None:
    program = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", UNDER_UVLOOP]
    done = subprocess.run(program, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("uvloop\n", "")


CHILD_UNDER_UVLOOP = """
import asyncio, os, palm, uvloop

asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())

class Uvloop(palm.RegisteredServer):
    @palm.function(process=True)
    def parent(self, _: bytes) -> int:
        return os.getppid()
"""


def test_child_process_starts_under_uvloop(tmp_path: Path) -> None:
    script = tmp_path / "fast.py"
    script.write_text(CHILD_UNDER_UVLOOP)
    with cluster() as deployment, Client(deployment.endpoint, timeout=60) as client:
        server = deployment.serve(script=str(script))
        assert client.call("uvloop.parent", b"", returns=int) == server.pid

"""Programs whose threads gevent or eventlet has patched get an error instead of hanging."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import pytest
from packaging.version import Version

from tests.support.cluster import cluster, palm

# Importing eventlet here would make it warn about every fork of the test process.
pytestmark = pytest.mark.skipif(not all(map(find_spec, ("gevent", "eventlet"))), reason="needs gevent and eventlet")

NO_GC = "import atexit, gc; gc.disable(); atexit.register(gc.freeze)\n"  # saves a fifth of a program's CPU time
NO_DNS = "import os; os.environ['EVENTLET_NO_GREENDNS'] = 'yes'\n"  # halves the time that eventlet takes to load
CLIENT = "import palm\nwith palm.Client({!r}) as client: print(client.instances())\n"
SERVER = "import palm\nclass Green(palm.RegisteredServer):\n    def echo(self, message): return message\n"
BUSY_SERVER = """
import asyncio, time, palm

class Green(palm.RegisteredServer):
    async def pooled(self, message):
        return await asyncio.to_thread(bytes, message)

    @palm.function(concurrency=2)
    def threaded(self, message):
        time.sleep(0.01)
        return message

    @palm.function(process=True)
    def isolated(self, message):
        return message
"""
PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all({})\n",
    "eventlet": "import eventlet; eventlet.monkey_patch({})\n",
}


@pytest.mark.long
def test_client_under_green_threads_fails_with_a_working_fix() -> None:
    """The test also applies the fix that the error suggests."""

    def run(program: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-W", "ignore", "-c", NO_GC + program]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)

    with cluster() as deployment:
        client = CLIENT.format(deployment.endpoint)
        for library, patch in PATCHES.items():
            error = run(NO_DNS + patch.format("") + client).stderr.splitlines()[-1]
            assert f"PALM needs real threads, and {library} has replaced them" in error
            arguments = re.search(r"patch with [\w.]+\((.*?)\)", error)[1]
            fixed = run(patch.format(arguments) + client)
            assert (fixed.returncode, fixed.stdout, fixed.stderr) == (0, "[]\n", "")


@pytest.mark.parametrize("workers", ["1", "2"])
def test_server_under_green_threads_refuses_to_start(workers: str, tmp_path: Path) -> None:
    """The same holds for the supervisor."""
    file = tmp_path / "green.py"
    file.write_text(PATCHES["gevent"].format("") + SERVER)
    done = palm("run", str(file), "--workers", workers, "--etcd", "127.0.0.1:1")
    assert done.returncode == 2 and b"gevent has replaced them: patch with" in done.stderr


@pytest.mark.parametrize("workers", ["1", pytest.param("2", marks=pytest.mark.long)])
def test_server_under_green_queues_fails_with_a_working_fix(workers: str, tmp_path: Path) -> None:
    """This patch would keep a server from ever registering."""
    if Version(version("gevent")) < Version("25.4"):
        pytest.skip("this gevent's queues work between threads")
    file = tmp_path / "green.py"
    file.write_text(PATCHES["gevent"].format("thread=False, select=False") + BUSY_SERVER)

    refused = palm("run", str(file), "--workers", workers, "--etcd", "127.0.0.1:1")

    assert refused.returncode == 2 and b"needs queues that work between threads" in refused.stderr
    fix = refused.stderr.decode().partition("patch with ")[2].splitlines()[0]
    file.write_text(f"import gevent.monkey; {fix}\n{BUSY_SERVER}")
    with cluster() as deployment:
        server = deployment.start("run", str(file), "--workers", workers)
        server.wait_for("serves at", int(workers))
        for function in "pooled", "threaded", "isolated":
            assert deployment.palm("call", f"green.{function}", "hello").stdout.strip() == b"hello"
        server.interrupt()
        assert server.wait() == 0

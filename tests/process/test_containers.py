"""`palm run` under the conditions of a container, which are imitated with Linux namespaces."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from palm import Client
from palm.process.palm_command import command, environment
from palm.process.parent import PARENT
from tests.support.cluster import cluster, wait_until
from tests.support.etcd import free_ports
from tests.support.tools import find_program

UNSHARE = ["unshare", *([] if os.geteuid() == 0 else ["--map-root-user"]), "--mount", "--pid", "--fork", "--kill-child"]


@pytest.fixture(scope="module", autouse=True)
def _namespaces() -> None:
    if not find_program("unshare") or subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("namespaces cannot be created here (`unshare`)")


@contextmanager
def container(*words: str, folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command as PID 1. Everything in its namespace is killed at the end."""
    variables = {name: value for name, value in environment().items() if name not in (PARENT, "TMPDIR")}
    with subprocess.Popen([*UNSHARE, "--mount-proc", *words], env=variables, cwd=folder) as process:
        try:
            yield process
        finally:
            process.kill()


SLOW = """
import ctypes, palm

def load():
    open("loading", "w").close()
    while True:
        ctypes.CDLL(None).sleep(600)

class Slow(palm.RegisteredServer):
    def echo(self, message):
        return message
    {hook}
"""


@pytest.mark.sample("load()-143")
@pytest.mark.parametrize(("hook", "code"), [("load()", 143), ("def on_start(self): load()", 0)])
def test_sigterm_ends_pid_1_while_it_is_loading(hook: str, code: int, tmp_path: Path) -> None:
    """The kernel would ignore the signal until the server has started, which may take minutes."""
    (tmp_path / "slow.py").write_text(SLOW.format(hook=hook))
    run = command("run", "slow.py", "--ip", "127.0.0.1", "--etcd", f"127.0.0.1:{free_ports(1)[0]}")
    with container(*run, folder=tmp_path) as process:
        wait_until((tmp_path / "loading").exists, 60, lambda: "it does not begin to load")
        [init] = psutil.Process(process.pid).children()
        init.terminate()
        assert process.wait(60) == code


ORPHANS = """
import os, subprocess, time

orphan = int(subprocess.check_output("sleep 0.1 >/dev/null & echo $!", shell=True))
while True:
    try:
        os.kill(orphan, 0)  # succeeds for a zombie
    except ProcessLookupError:
        os._exit(40 + subprocess.call("exit 2", shell=True))
    time.sleep(0.05)
"""


def test_pid_1_reaps_orphans_and_leaves_the_statuses_of_other_children_alone(tmp_path: Path) -> None:
    (tmp_path / "orphans.py").write_text(ORPHANS)
    with container(
        *command("run", "orphans.py", "--etcd", f"127.0.0.1:{free_ports(1)[0]}"), folder=tmp_path
    ) as process:
        assert process.wait(60) == 42


@pytest.mark.long
@pytest.mark.skipif(not os.path.exists("/proc/net/if_inet6"), reason="this kernel has no IPv6")
@pytest.mark.parametrize(("hosts", "ip"), [("::1 pod", "::1"), ("::1 pod\n127.0.0.1 pod", "127.0.0.1")])
def test_advertised_name_is_reached_over_ipv6_only_if_it_has_no_ipv4_address(hosts: str, ip: str, tmp_path) -> None:
    (tmp_path / "hosts").write_text(f"{hosts}\n")
    with cluster() as made:
        made.serve("--ip", ip, "--advertise", "pod")
        call = command("call", "letters.echo", "x", "--etcd", made.endpoint, "--timeout", "30")
        with container(
            "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "sh", *call, folder=tmp_path
        ) as process:
            assert process.wait(60) == 0


READ_ONLY = """
import subprocess, sys, palm

class Locked(palm.RegisteredServer):
    def probe(self, message):
        return subprocess.run([sys.executable, "-m", "palm", "health"], capture_output=True).stdout

    @palm.function(process=True)
    def nested(self, message):
        return self.call("locked.probe", message)
"""

LOCK_FOLDERS = """
mount -t tmpfs none /dev/shm
for folder in /tmp /var/tmp "$PWD" "$HOME"; do
    [ ! -d "$folder" ] || { mount --rbind "$folder" "$folder" && mount -o remount,bind,ro "$folder"; } || exit 1
done
cd "$PWD" && exec "$@"
"""


def test_server_runs_on_a_read_only_file_system(tmp_path: Path) -> None:
    """Its supervisor, child processes, nested calls and `palm health` work with only /dev/shm writable."""
    (tmp_path / "locked.py").write_text(READ_ONLY)
    with cluster() as made, Client(made.endpoint, ready_timeout=60) as client:
        run = command("run", "locked.py", "--max-messages", "1000", "--etcd", made.endpoint)
        with container("sh", "-c", LOCK_FOLDERS, "sh", *run, folder=tmp_path):
            assert client.call("locked.nested", b"").endswith(b"takes messages\n")

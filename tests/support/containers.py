"""Docker helpers: the engine, locally built images, and etcd members that can be killed and frozen.

Members use fixed loopback ports, so their endpoints survive restarts. This module does not use PALM, and `etcdctl`
serves as an independent client.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from base64 import b64decode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.etcd import wheel_program

# The reaper's image cannot be pulled here, and each container is removed by its own `with` block anyway.
os.environ.setdefault("TESTCONTAINERS_RYUK_DISABLED", "true")

from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network

from tests.support.tools import MACHINE_PATH, require

TOOLS = Path(__file__).resolve().parents[2] / "tools"
CLIENT_PORT = 2379
# These are below the ephemeral range, so the kernel does not hand out a member's port while the member is down.
HOST_PORTS = iter(range(21_000 + os.getpid() % 5_000, 32_000))


@contextmanager
def engine() -> Iterator[None]:
    """Use the running Docker engine, or start one for the duration of the block."""
    if subprocess.run([require("docker"), "info"], capture_output=True).returncode == 0:
        yield
        return
    require("dockerd")
    with TemporaryDirectory() as folder:
        pid_file = Path(folder, "dockerd.pid")
        command = ["bash", str(TOOLS / "start_engine.sh"), str(pid_file)]
        started = subprocess.run(command, env={**os.environ, "PATH": MACHINE_PATH}, capture_output=True, text=True)
        try:
            if started.returncode != 0:
                pytest.fail(f"no container engine answers, and none could be started (see .ci/run): {started.stderr}")
            yield
        finally:
            if pid_file.exists():
                _end(int(pid_file.read_text()))


def _end(pid: int) -> None:
    """Ask a process that is not our child to stop, and wait until it has."""
    os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + 30
    while _runs(pid) and time.monotonic() < deadline:
        time.sleep(0.1)


def _runs(pid: int) -> bool:
    try:
        # If nothing reaps orphans, a process that has exited remains as a zombie.
        return ") Z" not in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False


@cache
def etcd_image() -> str:
    return _made_by("make_etcd_image.py")


@cache
def base_image() -> str:
    """Build the base image for the Dockerfile."""
    return _made_by("make_base_image.py")


def _made_by(script: str) -> str:
    process = subprocess.run([sys.executable, TOOLS / script], capture_output=True, text=True, check=False)
    assert process.returncode == 0, f"{script} failed: {process.stderr}"
    return process.stdout.strip()


def free_port() -> int:
    for port in HOST_PORTS:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
    raise AssertionError("no free port below 32000")


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """One change as `etcdctl watch` prints it; `value` is empty for a delete."""

    revision: int
    deleted: bool
    key: str
    value: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    name: str
    port: int
    container: DockerContainer

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    @property
    def state(self) -> str:
        """Return Docker's status: "running", "paused" or "exited"."""
        wrapped = self.container.get_wrapped_container()
        wrapped.reload()
        return str(wrapped.status)

    @property
    def started_at(self) -> str:
        """Return the time of the container's latest start, according to Docker."""
        wrapped = self.container.get_wrapped_container()
        wrapped.reload()
        return str(wrapped.attrs["State"]["StartedAt"])

    @property
    def term(self) -> int:
        """Return the member's Raft term, which increases with each election."""
        return int(json.loads(self.etcdctl("endpoint", "status", "--write-out", "json"))[0]["Status"]["raftTerm"])

    def kill(self) -> None:
        """Send SIGKILL. The data on disk survives."""
        self.container.get_wrapped_container().kill()
        self.container.get_wrapped_container().wait()

    def start(self) -> None:
        self.container.get_wrapped_container().start()

    def pause(self) -> None:
        """Freeze every process in the container. Its connections stay open but silent."""
        self.container.get_wrapped_container().pause()

    def unpause(self) -> None:
        self.container.get_wrapped_container().unpause()

    def restart(self) -> None:
        """Stop the container with SIGTERM, and start it again."""
        self.container.get_wrapped_container().restart(timeout=10)

    def healthy(self) -> bool:
        """Return whether the member responds and can reach a quorum."""
        try:
            with urllib.request.urlopen(f"{self.endpoint}/health", timeout=2) as answer:
                return bool(json.load(answer)["health"] == "true")
        except (OSError, ValueError, KeyError):
            return False

    def wait_healthy(self, within_s: float = 30.0) -> None:
        deadline = time.monotonic() + within_s
        while not self.healthy():
            if time.monotonic() > deadline:
                logs = self.container.get_wrapped_container().logs(tail=20).decode(errors="replace")
                raise AssertionError(f"etcd member {self.name} ({self.state}) not healthy in {within_s} s:\n{logs}")
            time.sleep(0.2)

    def etcdctl(self, *arguments: str) -> str:
        """Run `etcdctl` against the member, and return its output."""
        done = subprocess.run(self._command(*arguments), capture_output=True, text=True, check=False, timeout=30)
        assert done.returncode == 0, f"etcdctl {arguments}: {done.stderr}"
        return done.stdout

    def _command(self, *arguments: str) -> list[str]:
        return [wheel_program("etcdctl"), "--endpoints", self.endpoint, *arguments]

    def history(self, prefix: str, until_key: str, after: int = 0, within_s: float = 60.0) -> list[Event]:
        """Return every change under `prefix` from the revision `after` (exclusive) to the first put of `until_key`."""
        command = self._command("watch", "--prefix", prefix, "--rev", str(after + 1), "--write-out", "json")
        # `timeout` limits a watch that never sees the key.
        with subprocess.Popen(["timeout", str(within_s), *command], stdout=subprocess.PIPE, text=True) as watching:
            assert watching.stdout is not None, "stdout is not a pipe"
            events: list[Event] = []
            try:
                for line in watching.stdout:
                    for event in _events_of(line):
                        events.append(event)
                        if event.key == until_key:
                            return events
            finally:
                watching.terminate()
        raise AssertionError(f"{until_key!r} is not in the history after {within_s} s and {len(events)} events")


def _events_of(line: str) -> Iterator[Event]:
    """Parse one watch response. Its JSON omits zero values, such as the type of a put or an empty value."""
    for event in json.loads(line).get("Events") or ():
        kv = event["kv"]
        yield Event(
            revision=kv["mod_revision"],
            deleted=event.get("type") == 1,
            key=b64decode(kv["key"]).decode(),
            value=b64decode(kv.get("value", "")),
        )


@contextmanager
def etcd_members(*names: str) -> Iterator[Sequence[Member]]:
    """Run an etcd cluster with one container per member, and remove it on exit.

    The members use this machine's loopback interface. A network of their own would triple the cost of each start.
    """
    peer_urls = {name: f"http://127.0.0.1:{free_port()}" for name in names}
    with ExitStack() as stack:
        members = []
        for name in names:
            port = free_port()
            url = f"http://127.0.0.1:{port}"
            container = _etcd_container(name, url, url, peer_urls).with_kwargs(network_mode="host")
            members.append(Member(name=name, port=port, container=stack.enter_context(container)))
        for member in members:
            member.wait_healthy()
        yield members


@contextmanager
def etcd_on(network: Network, name: str) -> Iterator[Member]:
    """Run one etcd member on an existing network, where it answers at `http://NAME:2379`."""
    listen_url, client_url = (f"http://{host}:{CLIENT_PORT}" for host in ("0.0.0.0", name))
    container = _etcd_container(name, listen_url, client_url, {name: "http://127.0.0.1:2380"})
    member = Member(name=name, port=free_port(), container=container.with_network(network).with_network_aliases(name))
    bind_to_loopback(container, CLIENT_PORT, member.port)
    with container:
        member.wait_healthy()
        yield member


def _etcd_container(name: str, listen_url: str, client_url: str, peer_urls: Mapping[str, str]) -> DockerContainer:
    cluster = ",".join(f"{member}={url}" for member, url in peer_urls.items())
    return DockerContainer(etcd_image()).with_command([
        f"--name={name}", "--data-dir=/data", "--logger=zap", "--log-level=warn",
        f"--listen-client-urls={listen_url}", f"--advertise-client-urls={client_url}",
        f"--listen-peer-urls={peer_urls[name]}", f"--initial-advertise-peer-urls={peer_urls[name]}",
        f"--initial-cluster={cluster}", "--initial-cluster-state=new",
        # A paused member is detected after a second, which leaves slack for a shared machine.
        "--heartbeat-interval=100", "--election-timeout=1000",
    ])  # fmt: skip


def bind_to_loopback(container: DockerContainer, inside: int, outside: int) -> None:
    """Publish a port on 127.0.0.1 only; testcontainers' own method would listen on every address."""
    ports: dict[str, object] = container.ports  # type: ignore[assignment] the Docker client also accepts pairs
    ports[f"{inside}/tcp"] = ("127.0.0.1", outside)

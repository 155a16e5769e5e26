"""Tests of an ordinary client without an etcd account against a cluster in each security state."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from secrets import token_hex

import pytest

from tests.hosts.network import Host, Process, network
from tests.support.cluster import LETTERS, START_S, wait_until
from tests.support.etcd import GO_SETTINGS, QUICK_LOGIN, ROOT_PASSWORD, wheel_program

CAPTURE = """
import socket, sys
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.ntohs(3)) as link, open(sys.argv[1], "ab", 0) as file:
    link.bind(("eth0", 0))
    print("ready", flush=True)
    while True:
        file.write(link.recv(65536))
"""


class Network:
    """An etcd with authentication on `registry`, the letters server on `server`, a member and an outsider."""

    def __init__(self, hosts: dict[str, Host], folder: Path) -> None:
        self.hosts = hosts
        self.folder = folder
        self.etcd = f"{hosts['registry'].ip}:2379"

    def start(self, host: str, name: str, *words: str, ready: str) -> Process:
        """Start a process and wait until it prints `ready`. A command that starts with `palm` runs PALM's CLI."""
        log = self.folder / f"{name}.log"
        at = self.hosts[host]
        with open(log, "wb") as file:
            process = at.start_palm(*words[1:], log=file) if words[0] == "palm" else at.start(*words, log=file)
        until(lambda: ready in log.read_text(errors="replace") or process.poll() is not None)
        assert ready in log.read_text(errors="replace"), log.read_text(errors="replace")
        return process

    def run(self, host: str, *words: str) -> subprocess.CompletedProcess[str]:
        inside = ["ip", "netns", "exec", self.hosts[host].namespace, *words]
        return subprocess.run(inside, capture_output=True, text=True, timeout=60, check=False)

    def palm(self, host: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run `palm` as the member, with the cluster's registry, or as the outsider, with its own."""
        if host == "member":
            return self.hosts[host].palm(*words, "--etcd", self.etcd)
        with pytest.MonkeyPatch.context() as patch:
            patch.delenv("PALM_ETCD_PASSWORD")
            return self.hosts[host].palm(*words, "--etcd", "127.0.0.1:2379")

    def start_as_outsider(self, *words: str) -> Process:
        """Start `palm` as the outsider, without waiting for it."""
        with pytest.MonkeyPatch.context() as patch, open(self.folder / "outsider.log", "ab") as log:
            patch.delenv("PALM_ETCD_PASSWORD")
            return self.hosts["outsider"].start_palm(*words, "--etcd", "127.0.0.1:2379", log=log)

    def etcdctl(self, *words: str) -> str:
        user = f"--user=root:{ROOT_PASSWORD}"
        done = self.run("member", wheel_program("etcdctl"), f"--endpoints={self.etcd}", user, *words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def serve(self) -> Process:
        words = ("palm", "run", LETTERS, "--user", "letters", "--etcd", self.etcd)
        return self.start("server", "letters", *words, ready="serves at")

    def copy_records_to_outsider(self) -> None:
        """Copy the server's address, ids and public key into the outsider's registry."""
        key, value, *_ = self.etcdctl("get", "--prefix", "/palm/palm/instances/").splitlines()
        put = [wheel_program("etcdctl"), "--endpoints=127.0.0.1:2379"]
        assert self.run("outsider", *put, "del", "--prefix", "/palm/").returncode == 0
        assert self.run("outsider", *put, "put", key, value).returncode == 0


def until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + START_S
    while not condition():
        assert time.monotonic() < end, "the condition did not become true in time"
        time.sleep(0.05)


@pytest.fixture
def net(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    monkeypatch.setenv("PATH", f"{Path(wheel_program('etcdctl')).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("PALM_ETCD_PASSWORD", ROOT_PASSWORD)  # all users share this password
    for variable, value in GO_SETTINGS.items():
        monkeypatch.setenv(variable, value)
    with network("registry", "server", "member", "outsider") as hosts:
        made = Network(hosts, tmp_path)
        url = f"http://{made.etcd}"
        listen = (f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--logger=zap", QUICK_LOGIN)
        made.start(
            "registry", "etcd", wheel_program("etcd"), f"--data-dir={tmp_path / 'etcd'}", *listen, ready="ready to"
        )
        open_registry = ("palm", "registry", "--port", "2379", "--host", "0.0.0.0")
        made.start("outsider", "other", *open_registry, ready="the registry has no authentication")
        plain = (wheel_program("etcdctl"), f"--endpoints={made.etcd}")
        for words in (
            ("user", "add", f"root:{ROOT_PASSWORD}"),
            ("user", "grant-role", "root", "root"),
            ("auth", "enable"),
        ):
            assert made.run("member", *plain, *words).returncode == 0
        done = made.palm("member", "secure", "roles", "--server", "letters", "--apply", "--user", "root")
        assert done.returncode == 0, done.stderr
        for user, role in (("letters", "serve-letters"), ("web", "call")):
            made.etcdctl("user", "add", f"{user}:{ROOT_PASSWORD}")
            made.etcdctl("user", "grant-role", user, f"palm-palm-{role}")
        yield made


def check_outsider_is_kept_out(net: Network, server: Process, seen: Path) -> None:
    word = token_hex(16)
    net.copy_records_to_outsider()
    assert net.palm("member", "call", "letters.echo", word, "--user", "web").stdout == word
    attempts = [
        net.start_as_outsider("call", "letters.echo", "hello", "--timeout", "4"),
        net.start_as_outsider("store", "letters", "get", "key", "--timeout", "4"),
        net.start_as_outsider("drain", "letters", "--wait", "4"),
    ]
    assert [attempt.wait(60) for attempt in attempts] == [1, 1, 1]
    assert net.palm("member", "call", "letters.echo", "still here", "--user", "web").stdout == "still here"
    assert server.poll() is None and word.encode() not in seen.read_bytes()


def test_outsider_has_access_only_after_secure_off(net: Network) -> None:
    """Then the outsider can call, read the store, drain the server and see others' traffic."""
    seen = net.folder / "seen"
    net.start("server", "capture", sys.executable, "-c", CAPTURE, str(seen), ready="ready")
    server = net.serve()
    log, warning = net.folder / "letters.log", "letters is open: anyone who can reach that port"
    wait_until(lambda: "admits only members" in log.read_text(), START_S, log.read_text)
    check_outsider_is_kept_out(net, server, seen)

    assert net.palm("member", "secure", "off", "--user", "root").returncode == 0
    word = token_hex(16)
    net.copy_records_to_outsider()
    assert net.palm("member", "call", "letters.echo", word, "--user", "web").stdout == word
    until(lambda: word.encode() in seen.read_bytes())
    assert net.palm("outsider", "call", "letters.echo", "hello").stdout == "hello"
    assert net.palm("outsider", "store", "letters", "put", "key", "mine").returncode == 0
    assert net.palm("outsider", "store", "letters", "get", "key").stdout.strip() == "mine"
    net.palm("outsider", "drain", "letters", "--wait", "5")
    assert server.wait(START_S) == 0

    server = net.serve()
    wait_until(lambda: warning in log.read_text(), START_S, log.read_text)
    done = net.palm("member", "secure", "on", "--user", "root")
    assert done.returncode == 0, done.stderr
    assert json.loads(net.palm("member", "secure", "status", "--json", "--user", "root").stdout)["state"] == "on"
    check_outsider_is_kept_out(net, server, seen)

"""The test hosts themselves: one-way cuts, resets, and cleanup after a killed test."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.network import Host, namespaces, network
from tests.support import forked

ROOT = Path(__file__).resolve().parents[2]
ECHO = """
import socket
peer = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
peer.bind(("", 7000))
while True:
    print("ready", flush=True)
    word, sender = peer.recvfrom(99)
    print(word.decode(), flush=True)
    try:
        peer.sendto(word, sender)
    except PermissionError:  # how the kernel tells of what is dropped on its way out
        pass
"""
ASK = """
import socket, sys
peer = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
peer.settimeout(float(sys.argv[3]))
peer.sendto(sys.argv[2].encode(), (sys.argv[1], 7000))
print(peer.recv(99).decode())
"""
LISTEN = """
import socket
with socket.create_server(("", 7001)) as listener:
    print("ready", flush=True)
    peer, _ = listener.accept()
    while peer.recv(9):
        peer.sendall(b"x")
"""
TALK = """
import socket, sys
with socket.create_connection((sys.argv[1], 7001)) as peer:
    print("ready", flush=True)
    while True:
        peer.sendall(b"x")
        peer.recv(9)
"""
KILLED = """
import sys
from tests.hosts.network import network
with network("left") as hosts, open("/dev/null", "wb") as log:
    hosts["left"].start("sleep", "60", log=log)
    print(hosts["left"].namespace, flush=True)
    sys.stdin.read()
"""


@pytest.fixture(scope="module")
def hosts() -> Iterator[dict[str, Host]]:
    with network("near", "far") as made:
        yield made


def begin(host: Host, code: str, log: Path, *arguments: str) -> subprocess.Popen[bytes]:
    """Start a Python process, and wait until it prints `ready`."""
    with open(log, "ab") as file:
        process = host.start(sys.executable, "-c", code, *arguments, log=file)
    while "ready" not in log.read_text():
        assert process.poll() is None, log.read_text()
        time.sleep(0.02)
    return process


def ask(hosts: dict[str, Host], word: str, log: Path, within_s: float) -> str:
    with open(log, "wb") as file:
        command = (sys.executable, "-c", ASK, hosts["far"].ip, word, str(within_s))
        hosts["near"].start(*command, log=file).wait()
    return log.read_text()


def test_link_can_be_cut_in_one_direction(hosts: dict[str, Host], tmp_path: Path) -> None:
    """With inbound loss the request never arrives. With outbound loss it arrives, but the reply does not."""
    far = hosts["far"]
    begin(far, ECHO, tmp_path / "far")
    far.drop_packets(f"in ip saddr {hosts['near'].ip}")
    assert "TimeoutError" in ask(hosts, "never", tmp_path / "never", 0.2)
    far.heal()
    far.drop_packets("out")
    assert "TimeoutError" in ask(hosts, "unheard", tmp_path / "unheard", 0.2)
    far.heal()
    assert ask(hosts, "both", tmp_path / "both", 20.0) == "both\n"
    assert (tmp_path / "far").read_text().split() == ["ready", "unheard", "ready", "both", "ready"]


def test_connection_can_be_reset(hosts: dict[str, Host], tmp_path: Path) -> None:
    """The kernel reports the reset to the sender at once."""
    begin(hosts["far"], LISTEN, tmp_path / "far")
    talks = begin(hosts["near"], TALK, tmp_path / "near", hosts["far"].ip)
    hosts["far"].reset()
    talks.wait(20)
    hosts["far"].heal()
    assert "ConnectionResetError" in (tmp_path / "near").read_text()


def test_leftovers_of_a_killed_test_are_removed() -> None:
    """Its processes die with it, and its namespaces are removed when the next network is created."""
    command = [sys.executable, "-c", KILLED]
    with forked.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as killed:
        assert killed.stdout is not None
        left = killed.stdout.readline().strip()
        assert left in namespaces()
        killed.kill()
    while subprocess.run(["ip", "netns", "pids", left], capture_output=True, text=True, check=False).stdout:
        time.sleep(0.02)
    sweep = "from tests.hosts.network import sweep; sweep()"
    forked.run([sys.executable, "-c", sweep], cwd=ROOT, check=True)
    assert left not in namespaces()

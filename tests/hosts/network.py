"""Hosts made of network namespaces, each with an address and a name, joined by a bridge and partitioned with nftables.

The machine's own namespace is not used, so no packet leaves and the machine's services are unreachable. Namespace names
contain the creator's pid, so the next run can remove those of a killed one. A process can have one network at a time.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from palm.net.children.fork_server import ForkedProcess
from tests.support import forked
from tests.support.cluster import HostNamespace, palm, start_palm
from tests.support.tools import find_program

PREFIX = "palm-hosts"
TOOLS = {"ip": "iproute2", "nft": "nftables", "setpriv": "util-linux"}  # each command, and its Debian package
SUBNET = "10.88.0"
TABLE = """\
add table inet cut
add chain inet cut in {{ type filter hook input priority 0 ; }}
add chain inet cut out {{ type filter hook output priority 0 ; }}
{rules}
"""

Process = subprocess.Popen[bytes] | ForkedProcess


def missing() -> str:
    """Return the reason why hosts cannot be created here, or an empty string if they can."""
    lacking = [package for command, package in TOOLS.items() if not find_program(command)]
    if lacking:
        return f"hosts need {', '.join(lacking)} (apt-get install {' '.join(lacking)})"
    tried = subprocess.run(["unshare", "--net", "--uts", "true"], capture_output=True, text=True, check=False)
    return f"hosts need root, who may make namespaces: {tried.stderr.strip()}" if tried.returncode else ""


class Host:
    """A host with an address, a name, and the processes started on it."""

    def __init__(self, name: str, number: int) -> None:
        self.name = name
        self.ip = f"{SUBNET}.{number}"
        self.namespace = _namespace(name)
        self._started: list[Process] = []

    def start(self, *command: str, log: IO[bytes], out: int | None = None) -> subprocess.Popen[bytes]:
        """Start a process that the kernel kills when its parent dies. The returned pid is that of the command
        itself.
        """
        named = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', self.name]
        process = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", "ip", "netns", "exec", self.namespace, *named, *command],
            stdin=subprocess.DEVNULL,
            stdout=log if out is None else out,
            stderr=log,
            start_new_session=True,  # Ctrl-C must reach only the test runner
        )
        self._started.append(process)
        return process

    def start_python(self, *arguments: str, log: IO[bytes], out: int | None = None) -> ForkedProcess:
        """Start `python ARGUMENTS` through the fork server. `out` is a descriptor for its stdout."""
        with open(os.devnull) as nothing:
            fds = {0: nothing.fileno(), 1: log.fileno() if out is None else out, 2: log.fileno()}
            process = forked.fork([sys.executable, *arguments], fds, host=self.namespace_and_name)
        self._started.append(process)
        return process

    def start_palm(self, *arguments: str, log: IO[bytes]) -> ForkedProcess:
        """Start `palm ARGUMENTS` through the fork server, which is five times faster than a new interpreter."""
        process = start_palm(arguments, None, log, log, self.namespace_and_name)
        self._started.append(process)
        return process

    def palm(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the `palm` command to completion."""
        done = palm(*arguments, host=self.namespace_and_name)
        return subprocess.CompletedProcess(done.args, done.returncode, done.stdout.decode(), done.stderr.decode())

    @property
    def namespace_and_name(self) -> HostNamespace:
        return self.namespace, self.name

    def drop_packets(self, *rules: str) -> None:
        """Drop packets that match any of `rules`, such as `in ip saddr 10.88.0.3`, `out tcp dport 2379`, or just
        `in`.
        """
        self._filter("drop", rules)

    def reset(self) -> None:
        """Answer all traffic with a reset, like a firewall that has lost its connection table."""
        self._filter("reject with tcp reset", ("in meta l4proto tcp", "out tcp flags & rst == 0"))

    def heal(self) -> None:
        _run("ip", "netns", "exec", self.namespace, "nft", "flush", "ruleset")

    def end(self) -> None:
        """Send SIGKILL to every process on this host."""
        for process in self._started:
            process.kill()
        for process in self._started:
            process.wait()
        self._started.clear()

    def _filter(self, verdict: str, rules: Sequence[str]) -> None:
        # Loopback traffic is not filtered.
        chains = (rule.partition(" ") for rule in rules)
        lines = [
            f"add rule inet cut {chain} {'iif' if chain == 'in' else 'oif'}name eth0 {match} {verdict}"
            for chain, _, match in chains
        ]
        _run("ip", "netns", "exec", self.namespace, "nft", "-f", "-", input=TABLE.format(rules="\n".join(lines)))


@contextmanager
def network(*names: str) -> Iterator[dict[str, Host]]:
    """Create a host for each name, joined by one bridge, and remove everything on exit."""
    sweep()
    bridge = _namespace("bridge")
    hosts = {name: Host(name, number) for number, name in enumerate(names, start=1)}
    try:
        _run("ip", "netns", "add", bridge)
        _run("ip", "-n", bridge, "link", "add", "br0", "type", "bridge")
        _run("ip", "-n", bridge, "link", "set", "br0", "up")
        for host in hosts.values():
            _run("ip", "netns", "add", host.namespace)
            port = f"to-{host.name}"
            cable = ["type", "veth", "peer", "name", port, "netns", bridge]
            _run("ip", "link", "add", "eth0", "netns", host.namespace, *cable)
            _run("ip", "-n", bridge, "link", "set", port, "master", "br0", "up")
            _run("ip", "-n", host.namespace, "addr", "add", f"{host.ip}/24", "dev", "eth0")
            _run("ip", "-n", host.namespace, "link", "set", "lo", "up")
            _run("ip", "-n", host.namespace, "link", "set", "eth0", "up")
        yield hosts
    finally:
        for host in hosts.values():
            host.end()
        sweep()


def sweep() -> None:
    """Remove the hosts of this process and of dead processes."""
    for namespace in namespaces():
        owner = int(namespace.removeprefix(f"{PREFIX}-").partition("-")[0])
        if owner == os.getpid() or not Path(f"/proc/{owner}").exists():
            # Ignore errors, because another process may be sweeping too.
            subprocess.run(["ip", "netns", "del", namespace], capture_output=True, check=False)


def namespaces() -> list[str]:
    """Return the namespaces of all test networks on this machine."""
    return re.findall(rf"^{PREFIX}-\d+-\S+", _run("ip", "netns", "list"), re.MULTILINE)


def _namespace(name: str) -> str:
    return f"{PREFIX}-{os.getpid()}-{name}"


def _run(*command: str, input: str = "") -> str:
    done = subprocess.run(command, input=input, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stderr.strip()}"
    return done.stdout

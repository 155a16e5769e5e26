"""A production-like cluster: three etcd members, three hosts that run both stages, and a caller."""

from __future__ import annotations

import json
import os
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from tests.hosts.network import Host, Process, network
from tests.support.etcd import GO_SETTINGS, wheel_program

REGISTRY = ("e1", "e2", "e3")
SERVING = ("s1", "s2", "s3")
PORTS = {"first": 7001, "second": 7002}
HERE = Path(__file__).parent
JOB_S = 120.0  # a job that takes longer is considered hung
START_S = 40.0


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a job, as its caller saw it."""

    ledger: str
    adds_up: bool
    missing: int
    more: list[str]
    silence_s: float
    job_s: float

    @property
    def exact(self) -> bool:
        return self.adds_up and not self.missing and not self.more


class Job:
    """A process that runs `times` jobs of `count` messages. Each `next` waits for one job to end."""

    def __init__(self, cluster: Cluster, count: int, times: int) -> None:
        self._log = cluster.folder / "caller.log"
        reads, writes = os.pipe()
        self._lines = os.fdopen(reads)
        arguments = ("-m", "tests.hosts.job", cluster.endpoints, str(count), str(times))
        with open(self._log, "ab") as log, open(writes, "wb"):
            self.process = cluster.hosts["caller"].start_python(*arguments, log=log, out=writes)

    def wait_until_started(self) -> None:
        line = self._line()
        assert line == "under way\n", line

    def outcome(self) -> Outcome:
        return Outcome(**json.loads(self._line()))

    def wait(self) -> None:
        self.process.wait()
        self._lines.close()

    def _line(self) -> str:
        hangs = threading.Timer(JOB_S, self.process.kill)
        hangs.start()
        line = self._lines.readline()
        hangs.cancel()
        assert line, f"the caller exited or printed nothing for {JOB_S:.0f} s: {self._log.read_text()[-2000:]}"
        return line


class Cluster:
    def __init__(self, hosts: dict[str, Host], folder: Path) -> None:
        self.hosts = hosts
        self.folder = folder
        self.endpoints = ",".join(f"{hosts[name].ip}:2379" for name in REGISTRY)
        self.running: dict[tuple[str, str], Process] = {}
        self.leader = ""  # the host of the leader of `second`, as of the last `complete`
        self.leading_member = ""

    def complete(self) -> None:
        """Start any missing processes, and wait until all are registered and have a leader."""
        for name in REGISTRY:
            self.start_member(name)
        self._until(lambda: self._etcdctl("endpoint", "health").returncode == 0, "etcd is not healthy")
        for name in SERVING:
            self.start_servers(name)
        self._until(self._all_serve, "not all instances are registered, or none leads")
        self.leading_member = self._find_leading_member()

    def start_member(self, name: str) -> None:
        self._ensure_running(name, "etcd", lambda log: self.hosts[name].start(*self._etcd(name), log=log))

    def start_servers(self, name: str) -> None:
        for stage, port in PORTS.items():
            target = f"{HERE / 'stages.py'}:{stage.capitalize()}"
            arguments = ("run", target, "--name", stage, "--port", str(port), "--etcd", self.endpoints)
            self._ensure_running(
                name, stage, lambda log, arguments=arguments: self.hosts[name].start_palm(*arguments, log=log)
            )

    def survey(self) -> list[dict[str, Any]]:
        """Return the output of `palm ps`."""
        output = self.hosts["caller"].palm("ps", "--json", "--etcd", self.endpoints).stdout
        entries: list[dict[str, Any]] = json.loads(output or "[]")
        return entries

    def _all_serve(self) -> bool:
        counts = self._count_keys()
        if counts["instances"] < len(SERVING) * len(PORTS) or not counts["leaders"]:
            return False  # reading the registry is much cheaper than `palm ps`
        entries = self.survey()
        self.leader = next((str(entry["host"]) for entry in entries if entry["role"] == "leader"), "")
        return bool(self.leader) and len(entries) == len(SERVING) * len(PORTS)

    def _find_leading_member(self) -> str:
        status = json.loads(self._etcdctl("endpoint", "status", "--write-out=json").stdout)
        leader_status = next(one for one in status if one["Status"]["leader"] == one["Status"]["header"]["member_id"])
        return next(name for name in REGISTRY if self.hosts[name].ip in leader_status["Endpoint"])

    def replica_count(self, server: str) -> int:
        """Return the size of the replica set of the server's store."""
        output = self._etcdctl("get", "--print-value-only", f"/palm/palm/stores/{server}").stdout
        return len(json.loads(output)["members"]) if output else 0

    def leftovers(self) -> list[str]:
        """Return the leftovers that an idle cluster should not have: stale records, work in flight and open clients."""
        alive = {process.pid: role for (_, role), process in self.running.items() if process.poll() is None}
        counts = self._count_keys()
        if counts["clients"] or counts["instances"] > sum(role in PORTS for role in alive.values()):
            return [f"{counts['clients']} clients and {counts['instances']} instances are registered"]
        entries = [(f"{instance['server']} at {instance['host']}", instance) for instance in self.survey()]
        wrong = [f"{label} is registered but dead" for label, entry in entries if entry["pid"] not in alive]
        wrong += [
            f"{label} is {one['state']}" for label, one in entries if one["pid"] in alive and one["state"] != "idle"
        ]
        wrong += [f"{label} has {entry['in_flight']} in flight" for label, entry in entries if entry["in_flight"]]
        return wrong

    def _count_keys(self) -> Counter[str]:
        """Return the number of registry keys of each kind, such as `instances`."""
        keys = self._etcdctl("get", "--prefix", "/palm/palm/", "--keys-only").stdout.split()
        return Counter(key.split("/")[3] for key in keys)

    def _etcdctl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return self._run_on_caller(wheel_program("etcdctl"), f"--endpoints={self.endpoints}", *arguments)

    def _run_on_caller(self, *command: str) -> subprocess.CompletedProcess[str]:
        host = self.hosts["caller"]
        return subprocess.run(
            ["ip", "netns", "exec", host.namespace, *command], capture_output=True, text=True, timeout=60, check=False
        )

    def _ensure_running(self, name: str, role: str, start: Callable[[IO[bytes]], Process]) -> None:
        process = self.running.get((name, role))
        if process is None or process.poll() is not None:
            with open(self.folder / f"{role}-{name}.log", "ab") as log:
                self.running[name, role] = start(log)

    def _etcd(self, name: str) -> list[str]:
        ip = self.hosts[name].ip
        members = ",".join(f"{member}=http://{self.hosts[member].ip}:2380" for member in REGISTRY)
        return [
            "env",
            *(f"{variable}={value}" for variable, value in GO_SETTINGS.items()),
            wheel_program("etcd"),
            f"--name={name}",
            f"--data-dir={self.folder / name}",
            f"--listen-client-urls=http://{ip}:2379",
            f"--advertise-client-urls=http://{ip}:2379",
            f"--listen-peer-urls=http://{ip}:2380",
            f"--initial-advertise-peer-urls=http://{ip}:2380",
            f"--initial-cluster={members}",
            "--logger=zap",
            "--log-level=warn",
        ]

    def _until(self, condition: Any, failure: str) -> None:
        end = time.monotonic() + START_S
        while not condition():
            assert time.monotonic() < end, f"{failure}: {self._log_tail()}"
            time.sleep(0.5)

    def _log_tail(self) -> str:
        return "\n".join(f"{log.name}: {log.read_text(errors='replace')[-500:]}" for log in self.folder.glob("*.log"))


@contextmanager
def cluster(folder: Path) -> Iterator[Cluster]:
    with network(*REGISTRY, *SERVING, "caller") as hosts:
        deployment = Cluster(hosts, folder)
        deployment.complete()
        yield deployment

"""The configuration that the scenario runner sends to each process, in addition to the scenario file's contents."""

from __future__ import annotations

from dataclasses import dataclass, field

from palm.scenario.jobs import JobBlock
from palm.scenario.run.store_load import StoreLoad
from palm.scenario.scenario import Scenario
from palm.scenario.sources import CodeRef
from palm.testbed.clock import RealClock


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSettings:
    """The settings shared by all processes of a test run."""

    file: str
    scale: float
    seed: int
    parent: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessConfig:
    """The configuration of one server or client process.

    `server` and `index` identify a server instance, and keep their defaults for a client. `incarnation` is the number
    of times that the instance has been restarted.
    """

    peers: list[str]
    """The peer IDs that the process uses. A server process has one ID. A client process has one ID per client, in the
    order in which the scenario file lists the clients.
    """
    secrets: list[str] = field(repr=False)
    """The secret key of each peer ID."""
    machine: str
    etcd: list[str]
    folder: str
    """The directory for data that outlives the process."""
    tokens: dict[str, int]
    """The file descriptors of the semaphores that limit how many times a fault is injected, one for each fault that has
    such a limit (see `palm.testbed.tokens`).
    """
    variables: dict[str, str] = field(default_factory=dict, repr=False)
    """The scenario's environment variables, with the run's own database and directory."""
    server: str = ""
    index: int = 0
    incarnation: int = 0
    upgraded: CodeRef | None = None
    """The server class to run after an upgrade, instead of the one that the scenario file names. None if
    there has been no upgrade.
    """
    record: str = ""
    """The path of the file in which the process records timings for `palm calibrate`, or an empty string to record
    nothing.
    """

    @property
    def name(self) -> str:
        return f"{self.server}[{self.index}]" if self.server else f"client@{self.machine}"


@dataclass(frozen=True, slots=True)
class ClientSpec:
    """One client on one of the scenario's machines, with the jobs that the client runs. If a job is split among several
    clients, only this client's part is included. A client that only performs key-value store operations has no jobs.
    """

    name: str
    start_ns: int
    jobs: list[tuple[JobBlock, str]]


def clients_on(scenario: Scenario, machine: str) -> list[ClientSpec]:
    """Return the clients on one of the scenario's machines, in the order of the scenario file."""
    clients: dict[tuple[str, str, int], list[tuple[JobBlock, str]]] = {}
    for job in scenario.load:
        if job.client == machine:
            for part in job.client_job_names:
                clients.setdefault(job.client_of(part), []).append((job, part))
    specs = [ClientSpec(name, start_ns, parts) for (name, _, start_ns), parts in clients.items()]
    return specs + [
        ClientSpec(store.client, 0, [])
        for store in StoreLoad.for_workloads(scenario.stores, RealClock(0))
        if store.machine == machine
    ]


def client_machines(scenario: Scenario) -> list[str]:
    """Return the names of the scenario's machines that have clients."""
    stores = [machine for workload in scenario.stores for machine in (*workload.clients, *workload.readers)]
    return list(dict.fromkeys([job.client for job in scenario.load] + stores))

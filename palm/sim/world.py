"""One simulation: an event loop, a network, a registry and the processes that use them.

This module connects the simulated clock, network, registry and journal to each other. The caller decides what the
processes run and which faults occur.
"""

from __future__ import annotations

from collections import Counter
from typing import Callable

from palm.errors import BadRequest
from palm.fake_etcd.member import Etcd
from palm.ports.transport import Address
from palm.sim.connections import Fabric
from palm.sim.draws import ZERO, Distribution
from palm.sim.host import Host, SimClock
from palm.sim.journal import SimJournal
from palm.sim.kernel import Kernel
from palm.sim.network import Network
from palm.sim.processor import FREE, Costs, Cpu, Processor
from palm.sim.registry.client import RegistrySettings, SimRegistry
from palm.sim.registry.server import REGISTRY_MACHINE, RegistryServer
from palm.sim.transport import TransportSettings
from palm.sim.user_code.concurrency.stacks import Stacks
from palm.sim.user_code.effects import Observer


class World:
    """The event loop, network, registry and processes of one simulation, created from a seed.

    Run the simulation inside `palm.sim.user_code.sandbox.installed()` if user code reads the clock, uses randomness or
    performs I/O.
    """

    def __init__(
        self,
        seed: int,
        *,
        registry_members: int = 1,
        etcd: Etcd | None = None,
        on_watch: Callable[[str, int], None] = lambda client, events: None,
        on_stop: Callable[[], None] = lambda: None,
        trace: Callable[[str], None] | None = None,
    ) -> None:
        """See `RegistryServer` for `etcd` and `on_watch`, and `Kernel` for `on_stop` and `trace`."""
        self.kernel = Kernel(seed, on_stop, trace)
        self.network = Network(self.kernel)
        self.registry = RegistryServer(self.network, members=registry_members, etcd=etcd, on_watch=on_watch)
        self.fabric = Fabric(self.network)
        self.journal = SimJournal(self.kernel)
        self.stacks = Stacks()
        self.observers: list[Observer] = []
        """Callbacks that run before and after each I/O operation of user code. See `palm.sim.user_code.effects`."""
        self.processes: dict[str, Host] = {}
        """The most recent process started under each name."""
        self._cpus: dict[str, Cpu] = {}
        """The CPU model of each machine whose number of cores is set or whose processes have CPU costs."""
        self.affinity_uses: Counter[bytes] | None = None
        """While a test is explored, the number of calls with each affinity key."""

    def ignores_affinity(self, key: bytes) -> bool:
        """Count a call with this key, and return whether to send it without. In an explored test, every second call of
        a key is, so that two calls are enough to expose code that assumes one owner.
        """
        if self.affinity_uses is None:
            return False
        self.affinity_uses[key] += 1
        return self.affinity_uses[key] % 2 == 0

    def host(
        self,
        name: str,
        *,
        machine: str | None = None,
        service: Distribution = ZERO,
        settings: TransportSettings = TransportSettings(),
        registry: RegistrySettings = RegistrySettings(),
        listen: Address | None = None,
        clock_offset: int = 0,
        drift_ppm: int = 0,
        costs: Costs = FREE,
    ) -> Host:
        """Start a simulated process.

        `machine` is the machine that the process runs on. By default, the machine has the same name as the process.
        Passing the name of an earlier process restarts that process. The earlier process must no longer be running.
        `service` is the distribution of the time that user code takes per message, and `costs` gives the process's CPU
        usage.
        """
        machine = name if machine is None else machine
        if not self.network.has_host(machine):
            self.network.add_host(machine)
        previous = self.processes.get(name)
        if name == REGISTRY_MACHINE or (previous is not None and previous.alive):
            raise BadRequest(f"a process named {name!r} is already running; crash it before starting it again")
        host = self.processes[name] = Host(
            self.kernel,
            self.stacks,
            self.fabric,
            lambda host: SimRegistry(self.registry, host, registry),
            name=name,
            machine=machine,
            incarnation=0 if previous is None else previous.incarnation + 1,
            clock=SimClock(self.kernel, clock_offset, drift_ppm),
            service=service,
            settings=settings,
            listen=listen,
            processor=None if costs == FREE else Processor(self.cpu_of(machine), costs),
            observers=self.observers,
        )
        return host

    def cpu_of(self, machine: str, cores: int | None = None) -> Cpu:
        """Return the CPU model of the machine named `machine`, creating the model on first use.

        The `cores` argument only takes effect on the first call, which must come before any process starts on the
        machine. If `cores` is None, each process has a core of its own.
        """
        if machine not in self._cpus:
            self._cpus[machine] = Cpu(self.kernel, cores)
        return self._cpus[machine]

    def close(self) -> None:
        """Kill every process, and release the references that would keep the simulation in memory. A closed simulation
        cannot run again.
        """
        for host in self.processes.values():
            host.state.exits_cleanly = host.alive
        for host in self.processes.values():
            host.crash()
        self.stacks.close()

"""One simulation: an event loop, a network, a registry and the processes that use them.

This module connects the simulated clock, network, registry and journal to each other. The caller decides what the
processes run and which faults occur.
"""

from __future__ import annotations

from palm.errors import BadRequest
from palm.ports.transport import Address
from palm.sim.connections import Fabric
from palm.sim.draws import ZERO, Distribution
from palm.sim.host import Host, Identity
from palm.sim.journal import SimJournal
from palm.sim.kernel import Kernel
from palm.sim.network import Network
from palm.sim.processor import FREE, Costs, Machine
from palm.sim.registry.client import RegistrySettings, SimRegistry
from palm.sim.registry.server import PLACE, RegistryServer
from palm.sim.transport import TransportSettings
from palm.sim.user_code.effects import Observer
from palm.sim.user_code.stacks import Stacks


class World:
    """The event loop, network, registry and processes of one simulation, created from a seed.

    Run the simulation inside `palm.sim.user_code.sandbox.installed()` if user code reads the clock, uses randomness or
    performs I/O.
    """

    def __init__(self, seed: int, *, registry_members: int = 1) -> None:
        self.kernel = Kernel(seed)
        self.network = Network(self.kernel)
        self.registry = RegistryServer(self.network, members=registry_members)
        self.fabric = Fabric(self.network)
        self.journal = SimJournal(self.kernel)
        self.stacks = Stacks()
        self.observers: list[Observer] = []
        """Callbacks that run before and after each I/O operation of user code. See `palm.sim.user_code.effects`."""
        self.processes: dict[str, Host] = {}
        """The most recent process started under each name."""
        self._machines: dict[str, Machine] = {}
        """The CPU model of each machine whose number of cores is set or whose processes have CPU costs."""

    def host(
        self,
        name: str,
        *,
        place: str | None = None,
        service: Distribution = ZERO,
        settings: TransportSettings = TransportSettings(),
        registry: RegistrySettings = RegistrySettings(),
        listen: Address | None = None,
        clock_offset: int = 0,
        drift_ppm: int = 0,
        costs: Costs = FREE,
    ) -> Host:
        """Start a simulated process.

        `place` is the machine that the process runs on, which defaults to a machine with the same name as the process.
        Reusing a name restarts the process with that name, which must no longer be running. `service` is the
        distribution of the time that user code takes per message, and `costs` gives the process's CPU usage.
        """
        place = name if place is None else place
        if not self.network.knows(place):
            self.network.add_host(place)
        former = self.processes.get(name)
        if name == PLACE or (former is not None and former.alive):
            raise BadRequest(f"a process named {name!r} is alive; crash it before it is started again")
        life = 0 if former is None else former.life + 1
        process = Identity(name=name, place=place, life=life, clock_offset=clock_offset, drift_ppm=drift_ppm)
        host = self.processes[name] = Host(
            self.kernel,
            self.stacks,
            self.fabric,
            process,
            lambda host: SimRegistry(self.registry, host, registry),
            service=service,
            settings=settings,
            listen=listen,
            processor=None if costs == FREE else self.machine(place).processor(costs),
            observers=self.observers,
        )
        return host

    def machine(self, place: str, cores: int | None = None) -> Machine:
        """Return the CPU model of the machine named `place`, creating the model on first use.

        The `cores` argument only takes effect on the first call, which must come before any process starts on the
        machine. If `cores` is None, each process has a core of its own.
        """
        machine = self._machines.get(place)
        if machine is None:
            machine = self._machines[place] = Machine(self.kernel, cores)
        return machine

    def close(self) -> None:
        """Kill every process, and release the references that would keep the simulation in memory. A closed simulation
        cannot run again.
        """
        for host in self.processes.values():
            host.state.exits_cleanly = host.alive
        for host in self.processes.values():
            host.crash()
        self.stacks.close()

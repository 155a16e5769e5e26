"""One simulation: an event loop, a network, a registry and the processes that use them.

This module wires the simulated adapters together. The caller decides what the processes run and which faults occur.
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
    """A simulation, created from a seed.

    Run it inside `palm.sim.user_code.sandbox.installed()` if its user code uses the clock, randomness or I/O.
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
        """The CPU model of each host that has a core count or uses CPU time."""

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
        """Start a process.

        `place` is its network host, which defaults to a host with the process's own name. Reusing a name restarts that
        process, whose previous incarnation must have ended. `service` is the service time of its user code per message,
        and `costs` are its CPU costs.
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
        """Return the CPU model of a host. Set `cores` before anything runs there. With None, each process has its own
        core.
        """
        machine = self._machines.get(place)
        if machine is None:
            machine = self._machines[place] = Machine(self.kernel, cores)
        return machine

    def close(self) -> None:
        """Kill every process, and release what would keep the simulation in memory. It cannot run afterwards."""
        for host in self.processes.values():
            host.state.exits_cleanly = host.alive
        for host in self.processes.values():
            host.crash()
        self.stacks.close()

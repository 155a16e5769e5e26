"""Connects the etcd client of `palm.runtime.etcd` to the simulated registry."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count

from palm.runtime.etcd.client import EtcdClient
from palm.runtime.etcd.connection import ClientSettings
from palm.sim.draws import DrawKey
from palm.sim.kernel import Future
from palm.sim.process import Process
from palm.sim.registry.connection import SimConnection
from palm.sim.registry.server import RegistryServer


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistrySettings(ClientSettings):
    """The etcd client's settings in the simulator."""

    min_attempts: int = 3
    """The minimum number of attempts per request. The simulator retries even if etcd has only one member, because a
    simulated link can lose a request that TCP would retransmit.
    """
    unavailable_advice: str = "check the faults that affect the registry and its links"


class SimRegistry(EtcdClient):
    """The etcd client of one simulated process.

    The client's connections close when the process crashes, and break when the process is suspended.
    """

    def __init__(
        self, server: RegistryServer, process: Process, settings: RegistrySettings = RegistrySettings()
    ) -> None:
        self._server = server
        self._process = process
        self._connections: list[SimConnection] = []
        self._dials = 0
        super().__init__(server.members.machines, self._dial, _Scheduler(process, server.kernel.seed), settings)

    def crash(self) -> None:
        """Close the etcd connections of a process that has crashed, without revoking the process's leases."""
        self.calls.endpoints.is_closed = True
        for connection in self._connections:
            connection.is_closed = True
            connection.reset()

    def suspend(self) -> None:
        """Handle the suspension of this process by closing its etcd connections on the server side, without notifying
        the client.
        """
        for connection in self._connections:
            if connection.session is not None:
                connection.session.close_at_server()

    def resume(self) -> None:
        """Reset the client's stale etcd connections when its process resumes after being suspended."""
        for connection in self._connections:
            connection.reset()

    def _dial(self, machine: str) -> SimConnection:
        self._dials += 1
        member, name = self._server.members.machines.index(machine), f"{self._process.label}/{machine}/{self._dials}"
        connection = SimConnection(self._process, self._server, member, name)
        self._connections = [*(other for other in self._connections if not other.is_closed), connection]
        return connection


class _Scheduler:
    """Provides the etcd client with the clock, tasks and random numbers of a simulated process.

    This class implements `palm.runtime.etcd.connection.Scheduler`.
    """

    def __init__(self, process: Process, seed: int) -> None:
        self.now, self.call_at, self.sleep, self.spawn = process.now, process.call_at, process.sleep, process.spawn
        self._draws = map(DrawKey(seed, f"{process.label}/registry").unit, count(1))

    def event(self) -> _Event:
        return _Event()

    def random(self) -> float:
        return next(self._draws)


class _Event:
    __slots__ = ("_future",)

    def __init__(self) -> None:
        self._future: Future[None] = Future()

    def set(self) -> None:
        self._future.set(None)

    def wait(self) -> Future[None]:
        return self._future

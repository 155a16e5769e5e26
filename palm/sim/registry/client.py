"""Connects the etcd client of `palm.runtime.etcd` to the simulated registry."""

from __future__ import annotations

from dataclasses import dataclass

from palm.runtime.etcd.client import EtcdClient
from palm.runtime.etcd.connection import ClientSettings
from palm.sim.draws import DrawKey
from palm.sim.kernel import Future
from palm.sim.registry.connection import Process, SimConnection
from palm.sim.registry.server import RegistryServer


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistrySettings(ClientSettings):
    """The etcd client's settings in the simulator."""

    min_attempts: int = 3
    """The minimum number of attempts per request. Even a single-member registry gets three, because a simulated link
    can lose a request that TCP would retransmit.
    """
    unavailable_advice: str = "check the faults that affect the registry and its links"


class SimRegistry(EtcdClient):
    """The etcd client of one simulated process. Its connections close or break when the process crashes or is
    suspended.
    """

    def __init__(
        self, server: RegistryServer, process: Process, settings: RegistrySettings = RegistrySettings()
    ) -> None:
        self._server = server
        self._process = process
        self._connections: dict[str, SimConnection] = {}
        """The latest connection to each member."""
        self._dials = 0
        super().__init__(server.members.places, self._dial, _Scheduler(process, server.kernel.seed), settings)

    def crash(self) -> None:
        """Close the connections of a process that has died. Its leases are left to expire."""
        self.calls.endpoints.is_closed = True
        for connection in self._connections.values():
            connection.is_closed = True
            connection.reset()

    def suspend(self) -> None:
        """Let the registry drop the connections of a suspended machine, without the client noticing."""
        for connection in self._connections.values():
            if connection.session is not None:
                connection.session.close_at_server()

    def resume(self) -> None:
        """Let the client notice that its connections are dead."""
        for connection in self._connections.values():
            connection.reset()

    def _dial(self, place: str) -> SimConnection:
        self._dials += 1
        member, name = self._server.members.places.index(place), f"{self._process.label}/{place}/{self._dials}"
        self._connections[place] = SimConnection(self._process, self._server, member, name)
        return self._connections[place]


class _Scheduler:
    """A `palm.runtime.etcd.connection.Scheduler` on a simulated process."""

    def __init__(self, process: Process, seed: int) -> None:
        self.now, self.call_at, self.sleep, self.spawn = process.now, process.call_at, process.sleep, process.spawn
        self._key = DrawKey(seed, f"{process.label}/registry")
        self._samples = 0

    def event(self) -> _Event:
        return _Event()

    def random(self) -> float:
        self._samples += 1
        return self._key.unit(self._samples)


class _Event:
    __slots__ = ("_future",)

    def __init__(self) -> None:
        self._future: Future[None] = Future()

    def set(self) -> None:
        self._future.set(None)

    def wait(self) -> Future[None]:
        return self._future

"""Network partitions between a host and a simulated service.

Such a partition is a `Cut` rule of the network with a service at one end. TCP retransmits, so the partition loses
nothing: data waits, and arrives in order once the partition has ended.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from palm.sim.network import Cut, Rule
from palm.sim.services.service import Service, directory_of


class Gate:
    """One direction of a connection to a service, which holds back its data during a partition.

    Attributes:
        machine: The client's host, or None for the test itself, which no partition affects.
    """

    def __init__(self, service: Service, machine: str | None, *, is_to_service: bool) -> None:
        self.machine = machine
        self._service = service
        self._is_to_service = is_to_service
        self._held: deque[Callable[[], None]] = deque()

    @property
    def is_open(self) -> bool:
        return not self._held and not self._cuts()

    @property
    def is_cut(self) -> bool:
        return bool(self._cuts())

    def forward(self, arrive: Callable[[], None]) -> None:
        """Call `arrive` now, or else when no partition holds it and everything before it has arrived."""
        cuts = self._cuts()
        for cut in cuts:
            cut.hits += 1
        if not cuts and not self._held:
            return arrive()
        self._held.append(arrive)
        if len(self._held) == 1:
            self._release()

    def discard(self) -> None:
        """Forget what is held."""
        self._held.clear()

    def _release(self) -> None:
        while self._held:
            if cuts := self._cuts():
                # The test or user code may end the partition, and the service must not run inside that call.
                cuts[0].on_removal(lambda: self._service.kernel.call_soon(self._release))
                return
            self._held.popleft()()

    def _cuts(self) -> list[Rule]:
        network = self._service.network
        if self.machine is None or network is None or not network.has_rules:
            return []
        client, service = self._link_end_of(self.machine), self._service.link_end
        rules = (
            network.rules_between(client, service) if self._is_to_service else network.rules_between(service, client)
        )
        return [rule for rule in rules if type(rule.action) is Cut]

    def _link_end_of(self, machine: str) -> str:
        """Return the machine, or the service that runs on it: a fake may itself be the client of another service."""
        directory = directory_of(self._service.kernel)
        fake = None if directory is None else directory.hosted_on(machine)
        return machine if fake is None else fake.link_end


class Handshake:
    """An attempt to connect, which becomes readable when it reaches the service. Implements `sockets.Readable`.

    A partition of only the replies lets it succeed. In production, a pool's open connection would carry the request,
    but a simulated HTTP service closes each connection after one.
    """

    def __init__(self, service: Service, machine: str | None) -> None:
        self.kernel = service.kernel
        self.on_readable: Callable[[], None] | None = None
        self.is_readable = False
        Gate(service, machine, is_to_service=True).forward(self._arrive)
        if service.outages and not self.is_readable:
            service.requests += 1  # a real run also counts every attempt during an outage

    def _arrive(self) -> None:
        self.is_readable = True
        if self.on_readable is not None:
            self.on_readable()

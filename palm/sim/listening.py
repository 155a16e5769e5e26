"""The listening addresses of a simulated process, with or without authentication of peers.

The simulator does not encrypt or sign anything, because it already knows which process is at the other end of each
connection. A peer's public key is just text derived from the peer's id.
"""

from __future__ import annotations

from palm.core.peers.address import with_key
from palm.ports.transport import Address, MayJoin, Peer
from palm.sim.connections import Endpoint, Fabric


class Listening:
    """Manages the addresses on which one simulated transport listens. `listen` is the address to listen on, or None to
    use any free address.
    """

    def __init__(self, transport: Endpoint, fabric: Fabric, listen: Address | None) -> None:
        self.address: Address | None = None
        self.previous: Address | None = None
        self._transport = transport
        self._fabric = fabric
        self._listen = listen
        self._guards: dict[Address, MayJoin] = {}
        """For each secure address, the function that decides whether a peer may connect."""
        self._may_join: MayJoin | None = None

    def bind(self) -> Address:
        if self.address is None:
            self.address = self._open(self._listen)
        return self.address

    def guard(self, may_join: MayJoin | None) -> Address:
        self._may_join = may_join
        if self.address is None:
            return ""
        self._close_previous()
        self.previous, self.address = self.address, self._open()
        return self.address

    def close_previous_listener(self) -> Address:
        self._close_previous()
        return self.bind()

    def admits(self, peer: Peer, address: Address) -> bool:
        """Return whether `peer` may connect to this process at `address`."""
        may_join = self._guards.get(address)
        return may_join is None or may_join(peer)

    def close(self) -> None:
        self._close_previous()
        if self.address is not None:
            self._fabric.unbind(self.address)

    def _open(self, address: Address | None = None) -> Address:
        machine = self._transport.process.machine
        address = address or self._fabric.reserve(machine)
        if not address.startswith(f"sim://{machine}:"):
            raise OSError(f"{address} is not an address of host {machine}")
        if self._may_join is not None:
            address = with_key(address, key_of(self._transport.peer))
            self._guards[address] = self._may_join
        self._fabric.bind(self._transport, address)
        return address

    def _close_previous(self) -> None:
        if self.previous is not None:
            self._fabric.unbind(self.previous)
            self._transport.close_connections_to(self.previous)
            self.previous = None


def key_of(peer: Peer) -> str:
    """The public key of a simulated peer."""
    return 2 * peer

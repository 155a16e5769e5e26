"""Moves a connection to a peer's new address without losing messages.

Messages are sent on the old connection until the new connection is established. The old connection then stays open for
a short time, to receive the messages that are still in transit.
"""

from __future__ import annotations

from functools import partial
from typing import Callable, Final, Generic, Protocol, TypeVar

from palm.core.message import Address, Peer

FAREWELL_S: Final = 2.0
"""How long an old connection stays open for reading after it was replaced. No message is lost, because none stays in
transit for longer than the heartbeat timeout.
"""


class AnyLink(Protocol):
    """The interface that `LinkHandover` needs from a real or simulated connection to a peer."""

    address: Address
    on_up: Callable[[], None]

    @property
    def is_up(self) -> bool: ...

    def close(self) -> object: ...


L = TypeVar("L", bound=AnyLink)


class LinkHandover(Generic[L]):
    """Tracks the connections that are being replaced because their peer has a new address.

    Once a peer's new connection is established, it is passed to the `moved` callback, which must return the old
    connection. The `later` callback must schedule the function that it receives to run after `FAREWELL_S` seconds.
    """

    def __init__(self, moved: Callable[[Peer, L], L], later: Callable[[Callable[[], None]], object]) -> None:
        self._moved = moved
        self._later = later
        self._pending: dict[Peer, L] = {}
        self._leaving: list[L] = []

    def begin(self, peer: Peer, link: L) -> None:
        self.give_up(peer)
        self._pending[peer] = link
        link.on_up = partial(self._on_link_up, peer, link)
        if link.is_up:
            self._on_link_up(peer, link)

    def is_dialing(self, peer: Peer, address: Address) -> bool:
        pending = self._pending.get(peer)
        return pending is not None and pending.address == address

    def __contains__(self, peer: Peer) -> bool:
        return peer in self._pending

    def give_up(self, peer: Peer) -> None:
        pending = self._pending.pop(peer, None)
        if pending is not None:
            pending.close()

    def close(self) -> None:
        for link in (*self._pending.values(), *self._leaving):
            link.close()
        self._pending.clear()
        self._leaving.clear()

    def _on_link_up(self, peer: Peer, link: L) -> None:
        if self._pending.get(peer) is link:  # otherwise this is a reconnect after the switch
            del self._pending[peer]
            former = self._moved(peer, link)
            self._leaving.append(former)
            self._later(partial(self._close_old_link, former))

    def _close_old_link(self, former: L) -> None:
        if former in self._leaving:
            self._leaving.remove(former)
            former.close()

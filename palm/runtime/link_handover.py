"""Moves a connection to a peer's new address without losing messages.

Messages are sent on the old connection until the new connection is established. The old connection then stays open for
a short time, to receive the messages that are still in transit.
"""

from __future__ import annotations

from functools import partial
from typing import Callable, Final, Generic, Protocol, TypeVar

from palm.core.message import Address, Peer

OLD_LINK_LINGER_S: Final = 2.0
"""How long an old connection stays open for reading after it was replaced. Closing the connection after this time loses
no messages, because a message is never in transit for longer than the heartbeat timeout.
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

    Once a peer's new connection is established, the new connection is passed to the `switch_link` callback, which must
    return the old connection. The `call_later` callback takes a function, and must schedule that function to run after
    `OLD_LINK_LINGER_S` seconds.
    """

    def __init__(self, switch_link: Callable[[Peer, L], L], call_later: Callable[[Callable[[], None]], object]) -> None:
        self._switch_link = switch_link
        self._call_later = call_later
        self._pending: dict[Peer, L] = {}
        self._old_links: list[L] = []

    def begin(self, peer: Peer, link: L) -> None:
        self.give_up(peer)
        self._pending[peer] = link
        link.on_up = partial(self._on_link_up, peer, link)
        if link.is_up:
            self._on_link_up(peer, link)

    def is_connecting(self, peer: Peer, address: Address) -> bool:
        pending = self._pending.get(peer)
        return pending is not None and pending.address == address

    def __contains__(self, peer: Peer) -> bool:
        return peer in self._pending

    def give_up(self, peer: Peer) -> None:
        pending = self._pending.pop(peer, None)
        if pending is not None:
            pending.close()

    def close(self) -> None:
        for link in (*self._pending.values(), *self._old_links):
            link.close()
        self._pending.clear()
        self._old_links.clear()

    def _on_link_up(self, peer: Peer, link: L) -> None:
        if self._pending.get(peer) is link:  # otherwise this is a reconnect after the switch
            del self._pending[peer]
            old_link = self._switch_link(peer, link)
            self._old_links.append(old_link)
            self._call_later(partial(self._close_old_link, old_link))

    def _close_old_link(self, old_link: L) -> None:
        if old_link in self._old_links:
            self._old_links.remove(old_link)
            old_link.close()

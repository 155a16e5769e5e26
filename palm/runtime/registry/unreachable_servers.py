"""Warns about two situations that a user could otherwise mistake for a slow server.

The first situation is that a server's instances are registered but cannot be reached at their addresses. The second
situation is that a server's last instance has gone while messages are waiting for that server.
"""

from __future__ import annotations

from functools import partial
from typing import Callable

from palm.core.event import Event, InstanceDown, InstanceUp
from palm.core.message import Instance, Peer
from palm.ports.host import Host

WARN_AFTER_NS = 3_000_000_000
"""How long to wait before warning that a server is unreachable, or that its last instance has not been replaced."""


class UnreachableServers:
    """Logs a warning when a server is unreachable or has lost its last instance.

    This class detects both situations from the service discovery events that it forwards to the `post` callback. An
    unreachable server is reported only once. The loss of a server's last instance is reported every time it happens,
    provided that the `is_awaited` callback says that messages are waiting for the server.
    """

    def __init__(
        self, host: Host, post: Callable[[Event], None], warn: Callable[[str], None], is_awaited: Callable[[str], bool]
    ) -> None:
        self._host = host
        self._post = post
        self._warn = warn
        self._is_awaited = is_awaited
        self._known: dict[Peer, Instance] = {}
        """The registered instances."""
        self._reported: set[str] = set()
        """The servers that were reported as unreachable."""
        self._checking: set[str] = set()
        """The servers whose reachability is about to be checked."""
        self._vanished: set[str] = set()
        """The servers that have just lost their last instance."""

    def post(self, event: Event) -> None:
        if isinstance(event, InstanceUp):
            if event.instance.peer not in self._known and event.instance.server not in self._checking:
                self._checking.add(event.instance.server)
                check = partial(self._check_reachable, event.instance.server)
                self._host.call_at(self._host.now() + WARN_AFTER_NS, check)
            self._known[event.instance.peer] = event.instance
            self._vanished.discard(event.instance.server)
        elif isinstance(event, InstanceDown):
            was_known = self._known.pop(event.peer, None) is not None
            if was_known and event.server not in self._vanished and not self._instances(event.server):
                self._vanished.add(event.server)
                self._host.call_at(self._host.now() + WARN_AFTER_NS, partial(self._check_replaced, event.server))
        self._post(event)

    def close(self) -> None:
        """Stop warning, because the client is closing its connections."""
        self._known.clear()
        self._vanished.clear()

    def _instances(self, server: str) -> list[Peer]:
        return [instance.peer for instance in self._known.values() if instance.server == server]

    def _check_replaced(self, server: str) -> None:
        if server in self._vanished and self._is_awaited(server):
            self._warn(
                f"no instance of {server} is left, and messages wait for the next one (start it with `palm run`)"
            )
        self._vanished.discard(server)

    def _check_reachable(self, server: str) -> None:
        self._checking.discard(server)
        states = {peer: self._host.transport.link_state(peer) for peer in self._instances(server)}
        peer = next((peer for peer, state in states.items() if state == "down"), None)
        if peer is None or "up" in states.values() or server in self._reported:
            return
        instance = self._known[peer]
        self._reported.add(instance.server)
        self._warn(
            f"no instance of {instance.server} can be reached: {peer} on {instance.host or 'its host'} does not answer "
            f"at {instance.display_address} "
            "(is it running? in a container or behind NAT it needs --advertise HOST:PORT)"
        )

"""Tells clients to which instances their messages were passed on, so that the clients connect to those instances.

A client is connected to only a few instances of a large server, and an instance can answer only on a connection that
the client has opened.
"""

from __future__ import annotations

from palm.core.effect import Effect, SendControl
from palm.core.message import Peer, Pong
from palm.core.peers.callers import Callers

REPEAT_FOR_NS = 2_000_000_000
"""How long a referral is repeated in the answers to a client's heartbeats, in case it was lost."""


class Referrals:
    """Remembers which instances have recently been sent each client's messages."""

    def __init__(self, callers: Callers) -> None:
        self._callers = callers
        self._sent_at: dict[Peer, dict[Peer, int]] = {}
        """For each client, when its messages last went to each instance."""

    def record(self, client: Peer, instance: Peer, now: int) -> bool:
        """Record that messages of the client are being sent to the instance. Returns True if none were recently."""
        sent_at = self._sent_at.get(client) or self._sent_at.setdefault(client, {})
        is_new = instance not in sent_at
        sent_at[instance] = now
        return is_new

    def on_hello(self, client: Peer) -> list[Effect]:
        """Send the referrals that a client has missed while it was not connected."""
        return self.announce(client, tuple(self._sent_at.get(client, ())))

    def for_heartbeat(self, client: Peer, now: int) -> tuple[Peer, ...]:
        """Return the referrals for the answer to the client's heartbeat. Old ones are included for the last time."""
        sent_at = self._sent_at.pop(client, {})
        if recent := {instance: at for instance, at in sent_at.items() if now - at < REPEAT_FOR_NS}:
            self._sent_at[client] = recent
        return tuple(sent_at)

    def forget(self, client: Peer) -> None:
        self._sent_at.pop(client, None)

    def announce(self, client: Peer, instances: tuple[Peer, ...]) -> list[Effect]:
        """Refer the client to the instances now, without waiting for its next heartbeat."""
        # Clients of release 0.2.0 or earlier are not paced, and connect to every instance.
        is_needed = instances and client in self._callers and self._callers.is_paced(client)
        return [SendControl(client, Pong(0, referrals=instances))] if is_needed else []

"""Hides server instances that are dead but still listed in the registry.

A killed process stays in the registry until its etcd lease expires, but its machine starts to refuse connections
immediately. This module filters the service discovery events before they reach the state machine, and reports an
instance as down as soon as a connection to that instance is refused. If the instance is still registered two lease
periods later, the instance is reported as up again. In that case the refusal must have had another cause, such as a
firewall.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from palm.core.event import Event, InstanceDown, InstanceUp
from palm.core.message import Instance, Peer
from palm.errors import RegistryError
from palm.ports.host import Host
from palm.ports.registry import Compare, Delete
from palm.runtime.driver import Driver
from palm.wire.record import instance_key, leader_key

PRESUMED_DEAD_NS = 10_000_000_000
"""If an instance is still registered this long after it was presumed dead, it is considered alive again. The value
equals two etcd lease periods.
"""


class DeadInstances:
    """Filters the service discovery events passed to `post`, and forwards the remaining ones to `driver`."""

    def __init__(self, host: Host, cluster: str, driver: Driver) -> None:
        self._host = host
        self._cluster = cluster
        self._driver = driver
        self._known: dict[Peer, Instance] = {}
        """The registered instances."""
        self._dead: dict[Peer, None] = {}
        """The registered instances whose machine refuses connections, and which have therefore been reported as
        down.
        """

    def post(self, event: Event) -> None:
        if isinstance(event, InstanceUp):
            peer = event.instance.peer
            self._known[peer] = event.instance
            self._watch_workers(event.instance.server)
        elif isinstance(event, InstanceDown):
            peer = event.peer
            self._known.pop(peer, None)
            self._watch_workers(event.server)
        else:
            self._driver.post(event)
            return
        if peer not in self._dead:
            self._driver.post(event)
        elif peer not in self._known:
            del self._dead[peer]

    def on_refused(self, peer: Peer, was_up: bool) -> None:
        """Handle a refused connection. This is the `on_gone` callback of the driver."""
        instance = self._known.get(peer)
        if not was_up or instance is None or peer in self._dead:
            return
        self._dead[peer] = None
        self._driver.post(InstanceDown(instance.server, peer, died=True))
        self._host.call_at(self._host.now() + PRESUMED_DEAD_NS, partial(self._revive, peer))
        own = self._known.get(self._host.transport.peer)
        if instance.term and own is not None and own.server == instance.server:
            self._host.spawn(self._delete_leader_key(instance.server, peer), f"delete the leader key of {peer}")

    def _revive(self, peer: Peer) -> None:
        if peer in self._dead:
            del self._dead[peer]
            self._driver.post(InstanceUp(self._known[peer]))

    async def _delete_leader_key(self, server: str, leader: Peer) -> None:
        """Delete the etcd key that marks a dead instance as the leader, so that a new election starts without waiting
        for the key's lease to expire.
        """
        key, leader_value = leader_key(self._cluster, server), instance_key(self._cluster, server, leader)
        with suppress(RegistryError):  # the lease renewals report an outage
            await self._host.registry.transact(
                [Compare(key=key, target="value", value=leader_value.encode())], [Delete(key=key)]
            )

    def _watch_workers(self, server: str) -> None:
        """If this instance is the leader of a parallel server, ask the transport to monitor the worker instances. The
        leader opens no connections to its workers, so it would not otherwise notice that one has died.
        """
        own = self._known.get(self._host.transport.peer)
        if own is not None and own.server == server:
            workers = [other for other in self._known.values() if other.server == server and other is not own]
            is_leader = own.role == "leader"
            self._host.transport.watch({other.peer: other.address for other in workers} if is_leader else {})

"""Publishes a server instance's registry record, and updates it as the instance's role, address or state changes."""

from __future__ import annotations

from dataclasses import replace
from typing import Callable, Mapping

from palm.core.effect import PublishRole
from palm.core.message import Address, Instance, RestartStatus
from palm.ports.host import Host
from palm.runtime.registry.registration import Registration
from palm.wire.declared import DeclaredTypes
from palm.wire.record import encode_instance, instance_key


class InstanceRecord:
    """The registry record of one server instance. Nothing is written until `registration` is started.

    `declared` has the payload and result types of the instance's functions, which are stored in the record.
    """

    def __init__(
        self,
        host: Host,
        cluster: str,
        instance: Instance,
        declared: Mapping[str, DeclaredTypes],
        *,
        ttl_s: int,
        renew_ns: int,
        log: Callable[[str], None],
        warn: Callable[[str], None],
        is_awaited: Callable[[], bool],
        on_reregistered: Callable[[], None],
    ) -> None:
        self._host = host
        self._cluster = cluster
        self._instance = instance
        self._declared = declared
        self.registration = Registration(
            host,
            instance_key(cluster, instance.server, instance.peer),
            self._encode(),
            ttl_s=ttl_s,
            renew=renew_ns,
            log=log,
            warn=warn,
            claims=(cluster, instance),
            is_awaited=is_awaited,
            on_reregistered=on_reregistered,
        )

    def publish_role(self, effect: PublishRole) -> None:
        self._instance = replace(
            self._instance,
            role=effect.role,
            term=effect.term,
            silent_leader=effect.silent_leader,
            leader_unreachable_by_client=effect.leader_unreachable_by_client,
        )
        self._host.spawn(self.write(), f"publish the role {effect.role}")

    def publish_restart_status(self, status: RestartStatus) -> None:
        self._instance = replace(self._instance, restart=status)
        self._host.spawn(self.write(), "publish the restart status")

    def publish_address(self, address: Address, moving: bool) -> None:
        """Publish the instance's new address. Peers keep using their old connections until they have connected to the
        new address.
        """
        instance = replace(self._instance, address=address, moving=moving)
        if instance != self._instance:
            self._instance = instance
            claim = self.registration.update(self._encode(), claims=(self._cluster, instance))
            self._host.spawn(claim, "publish a new address")

    def mark_draining(self) -> None:
        """Mark the instance as shutting down. The caller must then call `write`."""
        self._instance = replace(self._instance, draining=True)

    async def write(self) -> None:
        await self.registration.update(self._encode())

    def _encode(self) -> bytes:
        return encode_instance(self._instance, self._declared)

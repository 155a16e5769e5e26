"""Publishes a server instance's registry record, and updates it as the instance's role, address or state changes."""

from __future__ import annotations

from dataclasses import replace
from typing import Mapping

from palm.core.effect import PublishRole
from palm.core.message import Address, Instance, RestartStatus
from palm.errors import StartFailed
from palm.payloads.declared import DeclaredTypes
from palm.ports.host import Host
from palm.ports.registry import Revision
from palm.runtime.registry.registration import Registration
from palm.wire.record import MAX_RECORD_BYTES, encode_instance

_GROWTH_BYTES = 450
"""How much a record can grow when the instance takes part in an election, and reports on a restart."""


class InstanceRecord:
    """The content of the registry record that `registration` maintains for one server instance.

    `declared` has the payload and result types of the instance's functions, which are stored in the record.
    """

    def __init__(
        self,
        host: Host,
        cluster: str,
        registration: Registration,
        instance: Instance,
        declared: Mapping[str, DeclaredTypes],
    ) -> None:
        self._host = host
        self._cluster = cluster
        self._registration = registration
        self._instance = instance
        self._declared = declared

    async def register(self) -> Revision:
        """Start the registration with this record, and claim the server's name. See `Registration.start`.

        Raises StartFailed if the record is so large that clients would ignore it.
        """
        required = replace(self._instance, capacities=(), undecorated=(), callers=None)
        size, count = len(encode_instance(required, self._declared)), len(self._instance.functions)
        if size + _GROWTH_BYTES > MAX_RECORD_BYTES:
            raise StartFailed(
                f"the {count} function names of {self._instance.server} make its registry record {size} bytes long, "
                f"and the limit is {MAX_RECORD_BYTES}: split the server, or shorten the names"
            )
        await self._registration.update(self._encode(), claims=(self._cluster, self._instance))
        return await self._registration.start()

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
            claim = self._registration.update(self._encode(), claims=(self._cluster, instance))
            self._host.spawn(claim, "publish a new address")

    def publish_lost_address(self, is_lost: bool) -> None:
        self._instance = replace(self._instance, has_lost_address=is_lost)
        self._host.spawn(self.write(), "publish the state of the address")

    def mark_draining(self) -> None:
        """Mark the instance as shutting down. The caller must then call `write`."""
        self._instance = replace(self._instance, draining=True)

    def publish_drained(self) -> None:
        """Tell the leader that this instance no longer needs the store."""
        if not self._instance.drained:
            self._instance = replace(self._instance, drained=True)
            self._host.spawn(self.write(), "publish the end of the drain")

    async def write(self) -> None:
        await self._registration.update(self._encode())

    def _encode(self) -> bytes:
        return encode_instance(self._instance, self._declared)

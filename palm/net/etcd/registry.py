"""Implements the `palm.ports.registry.Registry` interface for a real etcd."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from dataclasses import dataclass

from palm.errors import AuthRefused, RegistryError
from palm.net.etcd.connection import Dialer
from palm.net.etcd.scheduler import AsyncioScheduler
from palm.net.etcd.settings import UNAVAILABLE_ADVICE, EtcdSettings
from palm.ports.registry import StorageUsage
from palm.runtime.etcd.client import EtcdClient
from palm.runtime.etcd.connection import ClientSettings
from palm.wire import etcd as wire

__all__ = ["EtcdRegistry", "EtcdSettings", "MemberStatus"]


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStatus:
    """The status of one etcd endpoint. `problem` holds the member's alarms or the reason why it cannot be reached, and
    is empty if the member is healthy.
    """

    endpoint: str
    version: str = ""
    cluster_id: int = 0
    member_id: int = 0
    leader_id: int = 0
    revision: int = 0
    db_bytes: int = 0
    problem: str = ""


class EtcdRegistry(EtcdClient):
    """An etcd client that communicates over gRPC. Use each client on only one event loop.

    Raises `BadRequest` if a certificate file in `settings` cannot be read.
    """

    def __init__(self, settings: EtcdSettings) -> None:
        self._settings = settings
        self._scheduler = AsyncioScheduler()
        self._dialer = Dialer(settings)
        client_settings = ClientSettings(
            user=settings.user,
            password=settings.password,
            timeout_s=settings.timeout_s,
            probe_s=settings.probe_s,
            page=settings.page,
            unavailable_advice=UNAVAILABLE_ADVICE,
            is_default_address=settings.is_default_address,
        )
        super().__init__(settings.targets, self._dialer.dial, self._scheduler, client_settings)

    async def usage(self) -> StorageUsage:
        try:
            usage = await super().usage()
        except AuthRefused:
            if (from_metrics := await self._usage_from_metrics()) is None:
                raise
            return from_metrics
        return usage if usage.quota_bytes else await self._usage_from_metrics() or usage

    async def client_urls(self) -> list[str]:
        """Return the URLs that etcd's members advertise to clients."""
        response = await self.calls.send(wire.MEMBER_LIST, wire.MemberListRequest())
        return [url for member in response.members for url in member.client_urls]

    async def status(self) -> list[MemberStatus]:
        """Query each etcd endpoint in turn, and return their statuses. An endpoint that is down is reported in the
        result and does not cause an exception.
        """
        return [await self._status_of(endpoint) for endpoint in self._settings.targets]

    async def aclose(self) -> None:
        await super().aclose()
        await self._scheduler.aclose()
        self._dialer.close()

    async def _usage_from_metrics(self) -> StorageUsage | None:
        from palm.net.etcd.metrics import read_usage  # most processes never need ssl and http.client

        return await asyncio.to_thread(read_usage, self._settings, self.calls.endpoints.current.name)

    async def _status_of(self, endpoint: str) -> MemberStatus:
        try:
            async with aclosing(EtcdRegistry(self._settings.only(endpoint))) as member:
                status = await member.calls.send(wire.STATUS, wire.StatusRequest())
        except RegistryError as error:
            return MemberStatus(endpoint=endpoint, problem=str(error))
        return MemberStatus(
            endpoint=endpoint,
            version=status.version,
            cluster_id=status.header.cluster_id,
            member_id=status.header.member_id,
            leader_id=status.leader,
            revision=status.header.revision,
            db_bytes=status.db_size,
            problem="; ".join(status.errors),
        )

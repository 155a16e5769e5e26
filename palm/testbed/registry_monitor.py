"""Checks that every process under test has discovered exactly the server instances that etcd lists. This module watches
etcd over a direct connection, which injected network faults do not affect.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Mapping

from palm.core.message import Peer
from palm.net.etcd.registry import EtcdRegistry
from palm.net.etcd.settings import EtcdSettings
from palm.ports.registry import ChangeKind, Revision, WatchEvent
from palm.sim.history import Entry, EntryKind
from palm.sim.recorder import Recorder
from palm.testbed.instances import RunProcess
from palm.testbed.outbox import registration_of
from palm.wire.record import instances_prefix

PREFIX = instances_prefix("palm")


class RegistryMonitor:
    """Logs the registrations of server instances and the expiry of their leases. It also tells whether every process's
    cached list of instances matches the registry.

    `processes` holds every process of the test run. A process is added to `processes` before it can register.
    """

    def __init__(self, recorder: Recorder, processes: Mapping[Peer, RunProcess]) -> None:
        self._recorder = recorder
        self._processes = processes
        self._registered: dict[str, set[str]] = {}
        self._first_seen: dict[str, int] = {}
        """For each registration of a server instance, the earliest time at which any process saw it."""
        self._registrations: dict[Entry, str] = {}
        self._watching: asyncio.Task[None] | None = None

    async def watch(self, settings: EtcdSettings) -> None:
        """Start watching the registry. Call this method before any process can register."""
        registry = EtcdRegistry(settings)
        empty = await registry.get(PREFIX)
        self._watching = asyncio.create_task(self._watch(registry, empty.revision))

    async def aclose(self) -> None:
        if self._watching is not None:
            self._watching.cancel()
            await asyncio.gather(self._watching, return_exceptions=True)

    def on_report(self, first_seen: Mapping[str, int]) -> None:
        """Record when the reporting process first saw each server instance in the registry."""
        for registration, at in first_seen.items():
            self._first_seen[registration] = min(at, self._first_seen.get(registration, at))

    def with_earliest_time(self, entry: Entry) -> Entry:
        """Return the given log entry, which records a server instance's registration, with a corrected time. The
        corrected time is the earliest time at which any process saw the registration.
        """
        first_seen = self._first_seen.get(self._registrations.get(entry, ""), entry.at)
        return entry if first_seen >= entry.at else entry._replace(at=first_seen)

    def describe_stale_view(self) -> str:
        """Find a running process whose cached list of server instances differs from the registry, and return a
        description of the problem. Return "" if there is no such process.
        """
        for process in self._processes.values():
            if process.is_up and not process.is_frozen:
                for view in process.views:
                    for server, peers in view.items():
                        registered = self._registered.get(server, set())
                        if set(peers) != registered:
                            return f"{process.slot.name} sees {len(peers)} of {server}, not {len(registered)}"
        return ""

    async def _watch(self, registry: EtcdRegistry, after: Revision) -> None:
        async with aclosing(registry):
            async for changes in registry.watch(PREFIX, after):
                for change in changes:
                    process = self._processes.get(Peer(change.record.key.rpartition("/")[2]))
                    if process is not None:
                        self._record_change(change, process)

    def _record_change(self, change: WatchEvent, process: RunProcess) -> None:
        """Log that a server instance was added to or removed from the registry.

        A removal is logged as a lease expiry, unless the instance is shutting down gracefully.
        """
        registered = self._registered.setdefault(process.slot.server, set())
        if change.kind is ChangeKind.DELETE:
            registered.discard(process.peer)
            process.record_event(
                EntryKind.DEREGISTERED if process.is_draining else EntryKind.LEASE_EXPIRED, self._recorder
            )
        elif change.record.version == 1:
            registered.add(process.peer)
            process.record_event(EntryKind.REGISTERED, self._recorder)
            self._registrations[self._recorder.entries[-1]] = registration_of(change)

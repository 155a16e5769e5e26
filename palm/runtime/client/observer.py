"""Collects the state of the whole cluster: every instance, and every client's latest report."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import Iterable, NamedTuple, Sequence

from palm.core.message import Instance, Peer
from palm.errors import RegistryError
from palm.ports.host import Task
from palm.ports.registry import StorageUsage
from palm.runtime.client.causes import Causes
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.running_jobs import RunningJob
from palm.runtime.client.survey import POLL_INTERVAL_NS, InstanceStatus, survey_instances
from palm.runtime.client.vanished import Vanished, VanishedInstances
from palm.runtime.polling import wait_until
from palm.wire.client_record import ClientRecord, decode_client
from palm.wire.record import cluster_prefix

MAX_CURRENT_AGE_MS = 6_000
"""The age at which a client's status report becomes too old to trust. The jobs and waiting messages in an older report
are ignored, because the client has probably died.
"""

MAX_REPORT_AGE_MS = 120_000

REGISTRY_TIMEOUT_NS = 2_000_000_000
"""How long `Observer` waits for the registry before it continues with the instances that it is connected to."""

USAGE_INTERVAL_NS = 60_000_000_000


class ClientView(NamedTuple):
    """A client's latest status report. `relay` is the server instance from which the report was fetched, or None if the
    report was read from the registry.
    """

    record: ClientRecord
    age_s: float
    relay: Peer | None

    @property
    def is_current(self) -> bool:
        """Whether the jobs and waiting messages in the report are still up to date. A report from the registry always
        counts as up to date, because etcd deletes it when the client's lease expires.
        """
        return self.relay is None or self.age_s * 1000 <= MAX_CURRENT_AGE_MS


class Observation(NamedTuple):
    """A snapshot of the cluster's instances and clients. `registry_error` is "" if the registry could be read."""

    instances: list[InstanceStatus]
    clients: dict[Peer, ClientView]
    registry_error: str = ""
    registry_usage: StorageUsage | None = None
    vanished: Sequence[Vanished] = ()

    def backlog(self) -> dict[str, int]:
        """Count the messages that are waiting for each server, by server name. A message can wait in a client, in an
        earlier server on its route, or in the leader of a parallel server.
        """
        total: Counter[str] = Counter()
        for view in self.clients.values():
            total.update(view.record.backlog if view.is_current else {})
        for status in self.instances:
            total.update(status.report.backlog if status.report is not None else {})
        return dict(+total)

    def count_waiting(self) -> int:
        """Return the total number of waiting messages. A message counts once even if its route passes through several
        servers.
        """
        in_clients = sum(view.record.waiting for view in self.clients.values() if view.is_current)
        return in_clients + sum(
            sum(status.report.backlog.values()) for status in self.instances if status.report is not None
        )

    def jobs(self) -> list[RunningJob]:
        """Return the jobs that have run for at least five seconds, each with the reason why it is held up, if known.

        The jobs that have gone longest without progress come first.
        """
        reported = [
            (view.record.server, job)
            for peer, view in self.clients.items()
            if view.is_current
            for job in _jobs_of(peer, view)
        ]
        causes = Causes(self.instances, [(server, running.job) for server, running in reported if server])
        jobs = [
            RunningJob(running.client, running.name, running.host, running.job, *causes.explain(running.job))
            for _, running in reported
        ]
        return sorted(jobs, key=lambda running: (-running.job.still_s, -running.job.ran_s, running.id))


async def observe(engine: ClientEngine) -> Observation:
    """Observe the cluster once, which takes about a second. Raises RegistryError."""
    instances = await survey_instances(engine, await engine.instances(), reports_within_ms=MAX_CURRENT_AGE_MS)
    return Observation(instances, _newest_reports(instances, await _read_client_records(engine)))


async def running_jobs(engine: ClientEngine) -> list[RunningJob]:
    return (await observe(engine)).jobs()


class Observer:
    """Takes repeated snapshots of the cluster. While the registry is unavailable, it continues to poll the instances
    that it already knows.
    """

    def __init__(self, engine: ClientEngine) -> None:
        self._engine = engine
        self._reading: Task | None = None
        self._instances: list[Instance] = []
        self._records: dict[Peer, ClientView] = {}
        self._error = ""
        self._usage: StorageUsage | None = None
        self._usage_due = engine.host.now()
        self._vanished = VanishedInstances(engine.host, engine.cluster)
        self._answered_at: dict[Peer, int] = {}
        """For each instance, the start time of the last poll that the instance answered. The client status reports that
        the instance received before that time have already been fetched.
        """

    async def observe(self) -> Observation:
        engine, started_at = self._engine, self._engine.host.now()
        self._vanished.watch()
        error = await self._refresh_from_registry()
        instances = [link.instance for link in engine.node.instances()] if error else self._instances
        oldest = min(
            (self._answered_at.get(polled.peer, started_at - MAX_REPORT_AGE_MS * 10**6) for polled in instances),
            default=started_at,
        )
        within_ms = min(MAX_REPORT_AGE_MS, MAX_CURRENT_AGE_MS + (engine.host.now() - oldest) // 10**6)
        statuses = await survey_instances(engine, instances, reports_within_ms=within_ms)
        self._answered_at = {polled.instance.peer: started_at for polled in statuses if polled.report is not None}
        clients = _newest_reports(statuses, self._records)
        # If the registry stays unavailable, records that a newer report has replaced must not come back.
        self._records = {peer: view for peer, view in clients.items() if view.relay is None}
        vanished = self._vanished.update(statuses, is_complete=not error)
        return Observation(statuses, clients, error, self._usage, vanished)

    async def aclose(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
        await self._vanished.aclose()

    async def _refresh_from_registry(self) -> str:
        """Reload the instances and clients from the registry, waiting at most `REGISTRY_TIMEOUT_NS`. Returns an error
        message, or "" on success.
        """
        host = self._engine.host
        if self._reading is None or self._reading.done:
            self._reading = host.spawn(self._read_registry(), "read the registry")
        await wait_until(
            host, lambda: self._reading is None or self._reading.done, POLL_INTERVAL_NS, REGISTRY_TIMEOUT_NS
        )
        return self._error if self._reading.done else self._error or "the registry does not answer"

    async def _read_registry(self) -> None:
        try:
            self._instances = await self._engine.instances()
            self._records, self._error = await _read_client_records(self._engine), ""
        except RegistryError as error:
            self._error = str(error)
            return
        if (now := self._engine.host.now()) >= self._usage_due:
            self._usage_due = now + USAGE_INTERVAL_NS
            self._usage = await registry_usage(self._engine)


async def registry_usage(engine: ClientEngine) -> StorageUsage | None:
    """Return the registry's size and quota, or None if the registry does not report them."""
    with suppress(RegistryError):
        return await engine.host.registry.usage()
    return None


async def _read_client_records(engine: ClientEngine) -> dict[Peer, ClientView]:
    # In a secure cluster, operators and the clients for nested calls register under prefixes of their own.
    folders = ("clients", "operators", "callers") if engine.is_in_secure_cluster else ("clients",)
    views: dict[Peer, ClientView] = {}
    for folder in folders:
        listing = await engine.host.registry.get(f"{cluster_prefix(engine.cluster)}{folder}/")
        for entry in listing.records:
            if (record := decode_client(entry.value)) is not None:
                age_s = max(0.0, engine.host.wall() / 1e9 - record.at_ms / 1e3) if record.at_ms else 0.0
                views[Peer(entry.key.rpartition("/")[2])] = ClientView(record, age_s, None)
    return views


def _newest_reports(instances: Iterable[InstanceStatus], records: dict[Peer, ClientView]) -> dict[Peer, ClientView]:
    views = dict(records)
    for status in instances:
        for relayed in status.report.clients if status.report is not None else ():
            record, known = decode_client(relayed.record), views.get(Peer(relayed.client))
            if record is not None and (known is None or record.serial > known.record.serial):
                views[Peer(relayed.client)] = ClientView(record, relayed.age_ms / 1e3, status.instance.peer)
    return views


def _jobs_of(client: Peer, view: ClientView) -> list[RunningJob]:
    record, age_s = view.record, int(view.age_s)
    jobs = (job._replace(ran_s=job.ran_s + age_s, still_s=job.still_s and job.still_s + age_s) for job in record.jobs)
    return [RunningJob(client, record.name, record.host, job) for job in jobs]

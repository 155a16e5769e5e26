"""Adapts the simulated cluster to the `Testbed` interface, through which a scenario's script injects faults."""

from __future__ import annotations

from functools import partial
from typing import Callable, Mapping, Sequence

from palm.fake_etcd.values import EtcdRefused
from palm.scenario.actions import (
    AvailabilityFault,
    ClientFault,
    ConnectionFault,
    InProcessFault,
    JournalFault,
    NetworkFault,
    SimulatorOnlyAction,
)
from palm.scenario.actions.services import Intercept
from palm.scenario.administration import revoke
from palm.scenario.primitives import ActionResult, apply_link_fault, count_from_now
from palm.scenario.run.faults import SimProcess, SimRegistryFaults, resolve_leader
from palm.scenario.run.interceptor import Interceptor
from palm.scenario.run.mark_faults import MarkFaults
from palm.scenario.run.server_classes import class_of
from palm.scenario.run.services import fail_service, resolve_services
from palm.scenario.sources import CodeRef
from palm.sim.cluster import Cluster, SimInstance
from palm.sim.history import belongs_to_job
from palm.sim.portal import SimWorld


class SimTestbed:
    """Lets a scenario's script inject faults into a simulated cluster, by implementing
    `palm.scenario.run.testbed.Testbed`.

    The callback `on_cancel` cancels a job and returns how many of its messages were unfinished. The mapping `clients`
    holds, by name, the client processes that faults can kill.
    """

    def __init__(self, cluster: Cluster, on_cancel: Callable[[str], int], clients: Mapping[str, SimWorld]) -> None:
        self._cluster = cluster
        self._on_cancel = on_cancel
        self._clients = clients
        self.registry = SimRegistryFaults(cluster)
        self.intercepted_ns: dict[str, int] = {}
        """When each `intercept` step has injected its fault."""
        self.on_intercepted: Callable[[Intercept], None] = lambda action: None
        self._interceptors: dict[str, Interceptor] = {}

        # The cluster and the mark faults provide these parts of the interface unchanged.
        self.clock = cluster.world.kernel
        self.recorder = cluster.recorder
        self.instances = cluster.instances
        self.leader = cluster.leader
        self.start = cluster.start
        self.crash = cluster.crash
        self.suspend = cluster.suspend
        self.drain = cluster.drain
        self.scale = cluster.scale
        mark_faults = MarkFaults()
        self.arm = mark_faults.arm
        self.on_entry = mark_faults.on_entry

    # -- links and connections ----------------------------------------------------------------------------------------

    def inject_into_network(self, step: str, fault: NetworkFault) -> ActionResult:
        if isinstance(fault, ConnectionFault):
            return fault.inject(self.registry)
        ends = resolve_services(resolve_leader(fault.link, self._cluster), self._cluster)
        return apply_link_fault(self._cluster.world.network, ends, fault.link_action(), step)

    # -- processes ----------------------------------------------------------------------------------------------------

    def inject_into_processes(self, step: str, fault: InProcessFault, instances: Sequence[SimInstance]) -> ActionResult:
        hosts = [instance.host for instance in instances if instance.host is not None and instance.is_up]
        return ActionResult.combine(fault.inject(SimProcess(host, self._cluster.registry)) for host in hosts)

    def freeze(self, instance: SimInstance) -> Callable[[], None]:
        host = instance.host
        assert host is not None, "only a running instance can be frozen"
        host.freeze()
        return host.thaw

    def upgrade(self, instances: Sequence[SimInstance], server_class: CodeRef) -> None:
        make = class_of(server_class, self._cluster.world.kernel.seed)
        for instance in instances:
            self._cluster.upgrade(instance, make)

    def expire(self, instances: Sequence[SimInstance]) -> ActionResult:
        return ActionResult.with_count(sum(map(self._expire, instances)))

    def _expire(self, instance: SimInstance) -> bool:
        lease = None if instance.serving is None else instance.serving.registration.lease
        if lease is None:
            return False
        try:
            self._cluster.registry.expire(lease)
        except EtcdRefused:  # the lease has already expired, but the instance does not know yet
            return False
        return True

    def fill_disks(self, instances: Sequence[SimInstance]) -> ActionResult:
        disks = [disk for instance in instances if (disk := self._cluster.disks.get(instance.name)) is not None]
        for disk in disks:
            disk.full = True
        return ActionResult(
            count_from_now(lambda: sum(disk.refused for disk in disks)), tuple(disk.free for disk in disks)
        )

    def inject_into_service(self, fault: AvailabilityFault) -> ActionResult:
        return fail_service(self._cluster, fault)

    def inject_simulator_only(self, step: str, fault: SimulatorOnlyAction) -> ActionResult:
        if isinstance(fault, Intercept):
            return self.intercept(step, fault)
        if isinstance(fault, ClientFault):
            return fault.perform(self._clients[fault.client])
        if isinstance(fault, JournalFault):
            return fault.perform(self._cluster.world.journal)
        return fail_service(self._cluster, fault)

    def intercept(self, step: str, action: Intercept) -> ActionResult:
        """Arm an `intercept`, unless that has been done before its step began."""

        def on_fault() -> None:
            self.intercepted_ns[step] = self.clock.now
            self.on_intercepted(action)

        if step not in self._interceptors:
            self._interceptors[step] = Interceptor(self._cluster, action, self._clients, on_fault)
        return self._interceptors[step].result

    def cancel(self, job: str) -> ActionResult:
        return ActionResult.with_count(self._on_cancel(job))

    def revoke(self, step: str, job: str) -> ActionResult:
        callers = {job_id.client for job_id, part in self.recorder.jobs.items() if belongs_to_job(part, job)}
        return self.registry.administer(step, partial(revoke, members=callers))

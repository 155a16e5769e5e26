"""Adapts the simulated cluster to the `Testbed` interface, through which a scenario's script injects faults."""

from __future__ import annotations

from functools import partial
from typing import Callable, Mapping, Sequence

from palm.fake_etcd.values import EtcdRefused
from palm.scenario.actions import InProcess, OnClient, OnConnections, OnEffects, OnJournal
from palm.scenario.actions.processes import Point
from palm.scenario.actions.services import Intercept
from palm.scenario.administration import revoke
from palm.scenario.primitives import Done
from palm.scenario.run.faults import SimConnections, SimProcess, SimRegistryFaults, with_leader
from palm.scenario.run.points import Points
from palm.scenario.run.server_classes import class_of
from palm.scenario.run.services import Interceptor, fail_service
from palm.scenario.sources import Run
from palm.sim.cluster import Cluster, SimInstance
from palm.sim.history import Entry, belongs_to_job
from palm.sim.kernel import Kernel
from palm.sim.network import Action as LinkAction
from palm.sim.network import Ends, Rule
from palm.sim.portal import SimWorld
from palm.sim.recorder import Recorder


class SimTestbed:
    """Lets a scenario's script inject faults into a simulated cluster, by implementing
    `palm.scenario.run.testbed.Testbed`.

    The callback `on_cancel` cancels a job and returns how many of its messages were unfinished. The mapping `clients`
    holds, by name, the client processes that faults can kill.
    """

    def __init__(self, cluster: Cluster, on_cancel: Callable[[str], int], clients: Mapping[str, SimWorld]) -> None:
        self._clients = clients
        self.registry = SimRegistryFaults(cluster)
        self._cluster = cluster
        self._on_cancel = on_cancel
        self._points = Points()
        self._connections = SimConnections(cluster)

    @property
    def clock(self) -> Kernel:
        return self._cluster.world.kernel

    @property
    def recorder(self) -> Recorder:
        return self._cluster.recorder

    @property
    def instances(self) -> Mapping[str, Sequence[SimInstance]]:
        return self._cluster.instances

    def leader(self, server: str) -> Sequence[SimInstance]:
        return self._cluster.leader(server)

    def on_entry(self, entry: Entry) -> None:
        self._points.reached(entry)

    # -- links and connections ----------------------------------------------------------------------------------------

    def lay(self, ends: Ends, action: LinkAction, name: str) -> Rule:
        return self._cluster.world.network.add_rule(with_leader(ends, self._cluster), action, name)

    def lift(self, rule: Rule) -> None:
        self._cluster.world.network.remove_rule(rule)

    def at_connections(self, step: str, fault: OnConnections) -> Done:
        return fault.begin(self._connections)

    # -- processes ----------------------------------------------------------------------------------------------------

    def inside(self, step: str, fault: InProcess, who: Sequence[SimInstance]) -> Done:
        hosts = [instance.host for instance in who if instance.host is not None and instance.is_up]
        return Done.together(fault.begin(SimProcess(host, self._cluster.registry)) for host in hosts)

    def start(self, instance: SimInstance) -> None:
        self._cluster.start(instance)

    def crash(self, instance: SimInstance) -> None:
        self._cluster.crash(instance)

    def suspend(self, instance: SimInstance) -> None:
        self._cluster.suspend(instance)

    def drain(self, instance: SimInstance) -> None:
        self._cluster.drain(instance)

    def freeze(self, instance: SimInstance) -> Callable[[], None]:
        host = instance.host
        assert host is not None, "only a running instance can be frozen"
        host.freeze()
        return host.thaw

    def upgrade(self, who: Sequence[SimInstance], to: Run) -> None:
        make = class_of(to, self._cluster.world.kernel.seed)
        for instance in who:
            self._cluster.upgrade(instance, make)

    def scale(self, server: str, to: int) -> int:
        return self._cluster.scale(server, to)

    def expire(self, who: Sequence[SimInstance]) -> Done:
        return Done.times(sum(map(self._expire, who)))

    def _expire(self, instance: SimInstance) -> bool:
        registration = None if instance.serving is None else instance.serving.registration
        if registration is None or registration.lease is None:
            return False
        try:
            self._cluster.registry.expire(registration.lease)
        except EtcdRefused:  # the lease has already expired, but the instance does not know yet
            return False
        return True

    def fill_disks(self, who: Sequence[SimInstance]) -> Done:
        disks = [disk for one in who if (disk := self._cluster.disks.get(one.name)) is not None]
        before = sum(disk.refused for disk in disks)
        for disk in disks:
            disk.full = True
        return Done(lambda: sum(disk.refused for disk in disks) - before, tuple(disk.free for disk in disks))

    def at_effects(self, fault: OnEffects) -> Done:
        if isinstance(fault, Intercept):
            return Interceptor(self._cluster, fault, self._clients).done
        if isinstance(fault, OnClient):
            return fault.make(self._clients[fault.client])
        if isinstance(fault, OnJournal):
            return fault.make(self._cluster.world.journal)
        return fail_service(self._cluster, fault)

    def arm(self, step: str, point: Point) -> Done:
        self._points.arm(step, point)
        return Done(lambda: self._points.touched[step], (partial(self._points.disarm, step),))

    def cancel(self, job: str) -> Done:
        return Done.times(self._on_cancel(job))

    def revoke(self, step: str, job: str) -> Done:
        callers = {one.client for one, part in self.recorder.jobs.items() if belongs_to_job(part, job)}
        return self.registry.administer(step, partial(revoke, members=callers))

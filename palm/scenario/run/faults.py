"""Injects faults into simulated processes, connections and the simulated registry (etcd).

The classes here implement the interfaces in `palm.scenario.primitives`. Faults on network links are implemented
separately, in `palm.sim.network`.
"""

from __future__ import annotations

from functools import partial
from typing import Callable

from palm.core.message import Peer
from palm.runtime.client.engine import ClientEngine
from palm.scenario.administration import AdminTask, administer
from palm.scenario.primitives import ActionResult, Undo, apply_link_fault, count_from_now
from palm.scenario.targets import RegistryMembers, SameAs, Target, registry_members_of
from palm.sim.cluster import Cluster
from palm.sim.draws import Distribution
from palm.sim.host import Host, Slowdown
from palm.sim.network import Ends, Hold
from palm.sim.registry.server import REGISTRY_MACHINE, Applied, RegistryServer


class SimProcess:
    """Injects faults into one simulated process, by implementing `palm.scenario.primitives.ProcessFaults`."""

    def __init__(self, host: Host, registry: RegistryServer) -> None:
        self.clock = host.clock
        self._host = host
        self._registry = registry

    def slow(self, delay: Distribution) -> ActionResult:
        host, slowdown = self._host, Slowdown(delay)
        host.slow((*host.busy, slowdown))
        return ActionResult(
            lambda: slowdown.hits, (lambda: host.slow(tuple(item for item in host.busy if item is not slowdown)),)
        )

    def refuse_writes(self) -> ActionResult:
        client, readers = (self._host.machine, self._host.label), self._registry.readers
        readers[client] = 0
        return ActionResult.until_ended(lambda: readers[client], partial(readers.pop, client))


class SimRegistryFaults:
    """Injects faults into the simulated registry (etcd) and into open connections, by implementing `RegistryFaults` and
    `ConnectionFaults` of `palm.scenario.primitives`.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._registry = cluster.registry
        self.members = cluster.registry.members.count
        self._member_by_step: dict[str, int | None] = {}
        """Maps the id of each script step to the index of the etcd member that the step affected. The value is None for
        a step that affected all members.
        """

    # -- connections --------------------------------------------------------------------------------------------------

    def reset(self, link: Ends) -> ActionResult:
        ends = resolve_leader(link, self._cluster)
        return ActionResult.with_count(self._cluster.world.fabric.reset(ends) + self._registry.reset(ends))

    def drop_watches(self) -> ActionResult:
        count_affected = self._hit_counter("drop-watch")
        self._registry.drop_watches()
        return ActionResult(count_affected)

    def lag_watches(self, by_ns: int) -> ActionResult:
        self._registry.lag_watch(by_ns)
        return ActionResult(self._hit_counter("lag-watch"), (Undo(self._registry.lag_watch, 0),))

    # -- the whole registry -------------------------------------------------------------------------------------------

    def stop(self) -> ActionResult:
        count_affected = self._hit_counter("down")
        self._registry.down()
        return ActionResult(count_affected, (self._registry.up,))

    def back_up(self) -> ActionResult:
        return ActionResult.with_count(self._registry.backup() - 1)

    def lose_data(self) -> ActionResult:
        return ActionResult.with_count(self._registry.lose_data(), (self._registry.up,))

    def lose_quorum(self) -> ActionResult:
        registry, members, count_affected = self._registry, self._registry.members, self._hit_counter("lose-quorum")
        rules = registry.lose_quorum()
        frozen = tuple(Undo(members.thaw, member) for member in range(members.majority))
        return ActionResult(
            lambda: count_affected() + sum(rule.hits for rule in rules),
            (registry.regain_quorum,) if members.count == 1 else frozen,
        )

    def compact(self) -> ActionResult:
        registry = self._registry
        compacted = registry.etcd.revision - max(1, registry.etcd.compact_revision)
        if compacted:
            registry.compact()
        return ActionResult.with_count(compacted)

    def fill_disk(self) -> ActionResult:
        self._registry.has_space = False
        return ActionResult(self._hit_counter("no space"), (self._registry.make_space,))

    def drop_write_replies(self, step: str, writes: int, applied: Applied) -> ActionResult:
        self._registry.lose_write_responses(writes, applied)
        return ActionResult(self._hit_counter("unsure"), (Undo(self._registry.lose_write_responses, 0),))

    def refuse_users(self) -> ActionResult:
        count_affected = self._hit_counter("refuse")
        self._registry.refuse_users()
        return ActionResult(count_affected, (self._registry.restore_password,))

    def administer(self, step: str, task: AdminTask) -> ActionResult:
        cluster, affected = self._cluster, set[Peer]()
        host = cluster.client_host(f"administrator/{step}", REGISTRY_MACHINE)
        engine = ClientEngine(host, cluster=cluster.namespace)

        async def run_task() -> None:
            await administer(engine, task, affected)
            cluster.world.kernel.call_soon(host.crash)

        host.spawn(run_task(), "administer")
        return ActionResult(lambda: len(affected))

    # -- the whole registry or one member -----------------------------------------------------------------------------

    def crash(self, step: str, target: Target) -> ActionResult:
        """Crash one or all members of the simulated registry (etcd).

        The returned `ActionResult` counts how often a process was using a crashed member or tried to connect to one.
        If the crashed member was the leader, the count also includes the
        requests that failed for lack of a leader.
        """
        registry, member = self._registry, self._member(step, target)
        if member is None:
            count_affected = self._hit_counter("down")
            registry.crash_all()
            return ActionResult(count_affected, (registry.restart_all,))
        count_affected, count_leaderless = (
            self._hit_counter(registry.members.machines[member]),
            self._hit_counter("lose-quorum"),
        )
        was_leader = registry.members.leader == member
        registry.crash(member)
        return ActionResult(
            lambda: count_affected() + (count_leaderless() if was_leader else 0), (Undo(registry.restart, member),)
        )

    def restart(self, step: str, target: Target) -> ActionResult:
        registry, member = self._registry, self._member(step, target)
        if member is None:
            was_down = not registry.is_up
            registry.restart_all()
        else:
            was_down = not registry.members.up[member]
            registry.restart(member)
        return ActionResult.with_count(int(was_down))

    def freeze(self, step: str, target: Target) -> ActionResult:
        """Freeze a member of the simulated registry (etcd). The frozen member's connections stay open, but the member
        sends no replies until it resumes.
        """
        member = self._member(step, target)
        if member is None:
            return apply_link_fault(self._cluster.world.network, Ends("*", REGISTRY_MACHINE, both=True), Hold(), step)
        members = self._registry.members
        count_leaderless, was_leader = self._hit_counter("lose-quorum"), members.leader == member
        frozen = members.freeze(member, step)
        return ActionResult(
            lambda: frozen.hits + (count_leaderless() if was_leader else 0), (Undo(members.thaw, member),)
        )

    def _member(self, step: str, target: Target) -> int | None:
        """Return the index of the etcd member that a fault targets, or None if the fault targets all members."""
        member: int | None = None
        match target:
            case SameAs():
                member = self._member_by_step.get(target.step)
            case RegistryMembers(leader=True):
                member = self._registry.members.likely_leader()
            case RegistryMembers():
                member = target.member
        self._member_by_step[step] = member
        return member

    def _hit_counter(self, fault: str) -> Callable[[], int]:
        """Return a function that tells how often this kind of registry fault has affected a process since now."""
        return count_from_now(lambda: self._registry.hits.get(fault, 0))


def resolve_leader(ends: Ends, cluster: Cluster) -> Ends:
    """Return the link's two ends with `registry.leader` replaced by the host of the current etcd leader."""
    members = cluster.registry.members

    def machine_of(end: str) -> str:
        target = registry_members_of(end)
        if target is None or not target.is_single_member:
            return end
        return members.machines[members.likely_leader() if target.member is None else target.member]

    return Ends(machine_of(ends.src), machine_of(ends.dst), ends.both)

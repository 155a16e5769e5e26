"""Injects faults into simulated processes, connections and the simulated registry (etcd).

The classes here implement the interfaces in `palm.scenario.primitives`. Faults on network links are implemented
separately, in `palm.sim.network`.
"""

from __future__ import annotations

from functools import partial
from typing import Callable

from palm.core.message import Peer
from palm.runtime.client.engine import ClientEngine
from palm.scenario.administration import Work, administer
from palm.scenario.names import SameAs, Target, TheRegistry, members_meant
from palm.scenario.primitives import Done, Undo
from palm.sim.cluster import Cluster
from palm.sim.draws import Distribution
from palm.sim.host import Host, SimClock, Slowdown
from palm.sim.network import Ends, Hold
from palm.sim.registry.server import REGISTRY_MACHINE, Applied, RegistryServer


class SimProcess:
    """Injects faults into one simulated process, by implementing `palm.scenario.primitives.ProcessFaults`."""

    def __init__(self, host: Host, registry: RegistryServer) -> None:
        self._host = host
        self._registry = registry

    @property
    def clock(self) -> SimClock:
        return self._host.clock

    def slow(self, by: Distribution) -> Done:
        host, busy = self._host, Slowdown(by)
        host.slow((*host.busy, busy))
        return Done(lambda: busy.hits, (lambda: host.slow(tuple(one for one in host.busy if one is not busy)),))

    def refuse_writes(self) -> Done:
        client, readers = (self._host.machine, self._host.label), self._registry.readers
        readers[client] = 0
        refused: list[int] = []
        return Done(lambda: refused[0] if refused else readers[client], (lambda: refused.append(readers.pop(client)),))


class SimConnections:
    """Injects faults into the connections of all simulated processes, by implementing
    `palm.scenario.primitives.ConnectionFaults`.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def reset(self, link: Ends) -> Done:
        ends = with_leader(link, self._cluster)
        return Done.times(self._cluster.world.fabric.reset(ends) + self._cluster.registry.reset(ends))

    def drop_watches(self) -> Done:
        touched = bites(self._cluster, "drop-watch")
        self._cluster.registry.drop_watches()
        return Done(touched)

    def lag_watches(self, by_ns: int) -> Done:
        registry = self._cluster.registry
        registry.lag_watch(by_ns)
        return Done(bites(self._cluster, "lag-watch"), (Undo(registry.lag_watch, 0),))


class SimRegistryFaults:
    """Injects faults into the simulated registry (etcd), by implementing `palm.scenario.primitives.RegistryFaults`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._registry = cluster.registry
        self._done_to: dict[str, int | None] = {}
        """Maps the id of each script step to the index of the etcd member that it affected, or to None if it affected
        all members.
        """

    @property
    def members(self) -> int:
        return self._registry.members.count

    # -- the whole registry -------------------------------------------------------------------------------------------

    def stop(self) -> Done:
        touched = self._bites("down")
        self._registry.down()
        return Done(touched, (self._registry.up,))

    def save(self) -> Done:
        return Done.times(self._registry.backup() - 1)

    def lose(self) -> Done:
        return Done.times(self._registry.lose_data(), (self._registry.up,))

    def lose_quorum(self) -> Done:
        registry, members, touched = self._registry, self._registry.members, self._bites("lose-quorum")
        rules = registry.lose_quorum()
        frozen = tuple(Undo(members.thaw, member) for member in range(members.majority))
        return Done(
            lambda: touched() + sum(rule.hits for rule in rules),
            (registry.regain_quorum,) if members.count == 1 else frozen,
        )

    def compact(self) -> Done:
        registry = self._registry
        forgotten = registry.etcd.revision - max(1, registry.etcd.compact_revision)
        if forgotten:
            registry.compact()
        return Done.times(forgotten)

    def fill(self) -> Done:
        self._registry.has_space = False
        return Done(self._bites("no space"), (self._registry.make_space,))

    def lose_answers(self, step: str, writes: int, applied: Applied) -> Done:
        self._registry.lose_write_responses(writes, applied)
        return Done(self._bites("unsure"), (Undo(self._registry.lose_write_responses, 0),))

    def refuse_users(self) -> Done:
        touched = self._bites("refuse")
        self._registry.refuse_users()
        return Done(touched, (self._registry.restore_password,))

    def administer(self, step: str, work: Work) -> Done:
        cluster, touched = self._cluster, set[Peer]()
        host = cluster.client_host(f"administrator/{step}", REGISTRY_MACHINE)
        engine = ClientEngine(host, cluster=cluster.namespace)

        async def do() -> None:
            await administer(engine, work, touched)
            cluster.world.kernel.call_soon(host.crash)

        host.spawn(do(), "administer")
        return Done(lambda: len(touched))

    # -- the whole registry or one member -----------------------------------------------------------------------------

    def crash(self, step: str, who: Target) -> Done:
        """Crash one or all members of the simulated registry (etcd).

        The returned result counts how often a process was affected by using or trying to reach the crashed member. If
        the crashed member was the leader, the count also includes the requests that failed for lack of a leader.
        """
        registry, member = self._registry, self._member(step, who)
        if member is None:
            touched = self._bites("down")
            registry.crash_all()
            return Done(touched, (registry.restart_all,))
        touched, headless = self._bites(registry.members.machines[member]), self._bites("lose-quorum")
        led = registry.members.leader == member
        registry.crash(member)
        return Done(lambda: touched() + (headless() if led else 0), (Undo(registry.restart, member),))

    def restart(self, step: str, who: Target) -> Done:
        registry, member = self._registry, self._member(step, who)
        if member is None:
            was_down = not registry.is_up
            registry.restart_all()
        else:
            was_down = not registry.members.up[member]
            registry.restart(member)
        return Done.times(int(was_down))

    def freeze(self, step: str, who: Target) -> Done:
        """Freeze a member of the simulated registry (etcd). The frozen member's connections stay open, but it does not
        reply until it resumes.
        """
        member = self._member(step, who)
        if member is None:
            network = self._cluster.world.network
            rule = network.add_rule(Ends("*", REGISTRY_MACHINE, both=True), Hold(), step)
            return Done(lambda: rule.hits, (partial(network.remove_rule, rule),))
        members = self._registry.members
        headless, led = self._bites("lose-quorum"), members.leader == member
        frozen = members.freeze(member, step)
        return Done(lambda: frozen.hits + (headless() if led else 0), (Undo(members.thaw, member),))

    def _member(self, step: str, who: Target) -> int | None:
        """Return the index of the etcd member that a fault targets, or None if the fault targets all members."""
        member: int | None = None
        match who:
            case SameAs():
                member = self._done_to.get(who.step)
            case TheRegistry(leader=True):
                member = self._registry.members.likely_leader()
            case TheRegistry():
                member = who.member
        self._done_to[step] = member
        return member

    def _bites(self, trouble: str) -> Callable[[], int]:
        return bites(self._cluster, trouble)


def bites(cluster: Cluster, trouble: str) -> Callable[[], int]:
    """Return a function that reports how often the given kind of registry fault has affected a process from now on."""
    before = cluster.registry.hits.get(trouble, 0)
    return lambda: cluster.registry.hits.get(trouble, 0) - before


def with_leader(ends: Ends, cluster: Cluster) -> Ends:
    """Return the link's two ends with `registry.leader` replaced by the host of the current etcd leader."""
    members = cluster.registry.members

    def place(end: str) -> str:
        who = members_meant(end)
        if who is None or not who.is_one:
            return end
        return members.machines[members.likely_leader() if who.member is None else who.member]

    return Ends(place(ends.src), place(ends.dst), ends.both)

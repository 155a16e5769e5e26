"""Models the members of the simulated etcd cluster: their state, their connectivity and the election of a leader.

This module models only those effects of Raft, etcd's consensus protocol, that clients can observe. The data is not
replicated: every member that can reach the leader serves requests from one shared copy. A leader keeps its role while
it can reach a majority of the members. When the leader is lost, the other members only notice after an election
timeout, and leave requests unanswered until then. In a cluster with one member, that member becomes leader immediately.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from palm.ports.host import Timer
from palm.sim.draws import DrawKey, Uniform
from palm.sim.network import Ends, Hold, Network, Rule

REGISTRY_MACHINE = "registry"
"""The host name of a single-member registry. In a registry with several members, each member's host name starts with
this prefix.
"""
ELECTION = Uniform(1_000_000_000, 2_000_000_000)
"""The distribution of etcd's election timeout (ns). Each member gets a new random timeout for each election."""
LEADER_LOSS_DETECTION_NS = 1_500_000_000
"""The time that an etcd member takes to notice that it has lost its leader. Once a member has noticed the loss of the
leader, the member rejects requests.
"""
STREAMS_END_NS = 3_000_000_000
"""The time between an etcd member noticing that it has no leader and the member closing its watch streams. In a
measurement, a real etcd closed the streams 3.9 s after losing its leader.
"""


class Members:
    """Tracks which members of the simulated etcd cluster are up, and which one is the leader.

    The `on_leader` callback receives each newly elected leader, or None when the leader is lost. `on_rejoin` is called
    when a member can reach the leader again, and `on_streams` is called when a member without a leader must close its
    watch streams.
    """

    def __init__(
        self,
        network: Network,
        count: int,
        *,
        on_leader: Callable[[int | None], None],
        on_rejoin: Callable[[int], None],
        on_streams: Callable[[int], None],
    ) -> None:
        self.count = count
        self.machines = (
            (REGISTRY_MACHINE,) if count == 1 else tuple(f"{REGISTRY_MACHINE}[{member}]" for member in range(count))
        )
        self.up = [True] * count
        self.has_lost_quorum = False
        """Whether a single-member registry behaves as if it had lost its quorum."""
        self._network = network
        self._clock = network.kernel
        self._key = DrawKey(self._clock.seed, "registry/election")
        self._elections = 0
        self._election: Timer | None = None
        self._holds: dict[int, list[Rule]] = {}
        """The rules that hold back the traffic of each frozen member."""
        self._on_leader, self._on_rejoin, self._on_streams = on_leader, on_rejoin, on_streams
        self.leader: int | None = self._key.random(0).randrange(count)
        self.connected = frozenset(range(count))
        """The etcd members that can reach the leader. The set is empty if there is no leader."""
        self.lost_at: dict[int, int] = {}
        """For each running etcd member that currently has no leader, the time at which the member lost contact with its
        last leader.
        """
        for machine in self.machines:
            network.add_host(machine, part_of=REGISTRY_MACHINE if count > 1 else "")
        if count > 1:
            network.on_change(self, self.update)

    @property
    def majority(self) -> int:
        return self.count // 2 + 1

    def serves(self, member: int) -> bool:
        """Return whether the etcd member can serve requests. A member can serve requests only if it can reach the etcd
        leader.
        """
        return member in self.connected

    def is_unaware(self, member: int) -> bool:
        """Return whether the etcd member has lost its leader but has not noticed yet."""
        return (
            self.count > 1
            and self._clock.now < self.lost_at.get(member, -LEADER_LOSS_DETECTION_NS) + LEADER_LOSS_DETECTION_NS
        )

    def likely_leader(self) -> int:
        """Return the etcd leader or, if there is no leader, a member that could be elected next."""
        if self.leader is not None:
            return self.leader
        return min(self._majority_group() or self._running() or range(self.count))

    def crash(self, member: int) -> None:
        self.up[member] = False
        self.update()

    def restart(self, member: int) -> None:
        self.up[member] = True
        self.update()

    def freeze(self, member: int, name: str) -> Rule:
        """Freeze an etcd member, keeping its connections open but holding back all its network traffic.

        Returns:
            The network fault rule that holds the member's frames and counts them.
        """
        holds = self._holds.setdefault(member, [])
        name = f"{name}/{self.machines[member]}" + f"/{len(holds)}" * bool(holds)  # each freeze needs its own rule
        rule = self._network.add_rule(Ends("*", self.machines[member], both=True), Hold(), name)
        holds.append(rule)
        self.update()
        return rule

    def thaw(self, member: int) -> None:
        """Resume an etcd member if it is frozen, and deliver the network frames that were held back."""
        holds = self._holds.pop(member, [])
        self.update()
        for rule in holds:
            self._network.remove_rule(rule)

    def update(self) -> None:
        """Recompute which etcd member is the leader, and which members can reach that leader."""
        majority_group = self._majority_group()
        if self.leader is not None and self.leader not in majority_group:
            self.leader = None
            self._set_connected(frozenset())
            self._on_leader(None)
        if self.leader is not None:
            self._set_connected(majority_group)
        elif majority_group and self._election is None:
            self._elect_later()

    def _elect_later(self) -> None:
        if self.count == 1:
            self._finish_election()
            return
        self._elections += 1
        # The member whose election timeout expires first starts the election.
        waits = [
            ELECTION.sample(self._key.unit(self._elections * self.count + m)) for m in sorted(self._majority_group())
        ]
        self._election = self._clock.call_at(self._clock.now + min(waits), self._finish_election)

    def _finish_election(self) -> None:
        self._election = None
        majority_group = self._majority_group()
        if not majority_group:
            return  # the next change in connectivity starts another election
        # Only a member with a complete log can win, so it must be among the last to have lost the leader.
        latest = max(self.lost_at.get(member, -1) for member in majority_group)
        eligible = sorted(member for member in majority_group if self.lost_at.get(member, -1) == latest)
        self.leader = eligible[self._key.random(self._elections).randrange(len(eligible))]
        if self.count > 1:
            self._clock.trace.record(REGISTRY_MACHINE, REGISTRY_MACHINE, f"leader {self.machines[self.leader]}")
        self._on_leader(self.leader)
        self._set_connected(majority_group)

    def _set_connected(self, majority_group: frozenset[int]) -> None:
        """Record the new set of etcd members that can reach the leader, and handle those that joined or left the
        set.
        """
        rejoined, disconnected = majority_group - self.connected, self.connected - majority_group
        self.connected = majority_group
        now = self._clock.now
        for member in range(self.count):
            if member in majority_group or not self.up[member]:
                self.lost_at.pop(member, None)
            elif member in disconnected or member not in self.lost_at:
                self.lost_at[member] = now
                ends_at = now + LEADER_LOSS_DETECTION_NS + STREAMS_END_NS
                if self.count > 1:
                    self._clock.call_at(ends_at, partial(self._end_streams, member, now))
        for member in sorted(rejoined):
            self._on_rejoin(member)

    def _end_streams(self, member: int, lost_at: int) -> None:
        if self.lost_at.get(member) == lost_at:
            self._on_streams(member)

    def _running(self) -> list[int]:
        return [m for m in range(self.count) if self.up[m] and m not in self._holds]

    def _majority_group(self) -> frozenset[int]:
        """Return a majority of etcd members that can reach each other, or an empty set if no such majority exists."""
        if self.has_lost_quorum:
            return frozenset()
        unvisited = set(self._running())
        while unvisited:
            group, frontier = set[int](), [min(unvisited)]
            while frontier:
                member = frontier.pop()
                group.add(member)
                unvisited.discard(member)
                frontier += sorted(second for second in unvisited if self._can_reach(member, second))
            if len(group) >= self.majority:
                return frozenset(group)
        return frozenset()

    def _can_reach(self, first: int, second: int) -> bool:
        if self._network.is_connected(self.machines[first], self.machines[second]):
            return True
        self._network.count_partition_hit(self.machines[first], self.machines[second])
        return False

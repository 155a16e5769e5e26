"""How clients experience a dead, frozen or partitioned member of the simulated registry."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from palm.errors import Indefinite, RegistryUnavailable
from palm.ports.registry import Put, Revision
from palm.sim.host import Host
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Cut, Ends, Lose
from palm.sim.registry.members import LEADER_LOSS_DETECTION_NS, STREAMS_END_NS
from palm.sim.world import World
from tests.support.kernels import run_to_end
from tests.support.partitions import heal, partition
from tests.support.planted import planted

S = NANOSECONDS


class Harness:
    """Three members and some clients."""

    def __init__(self, seed: int = 7) -> None:
        self.world = World(seed, registry_members=3)
        self.kernel, self.network, self.server = self.world.kernel, self.world.network, self.world.registry
        self.members = self.server.members

    def client(self, at: int) -> Host:
        """Return a process that connects to member `at` first."""
        for number in range(1000):
            host = self.world.host(f"client-{at}-{number}")
            if not self.do(self._seen(host, at)):
                return host
        raise AssertionError("no client connects to that member first")

    async def _seen(self, host: Host, at: int) -> bool:
        """Return whether the host is not connected to member `at`."""
        await host.registry.get("/k")
        return all(session.member != at or session.up.path.src != host.machine for session in self.server._sessions)

    def do(self, coroutine: Any) -> Any:
        return run_to_end(self.kernel, coroutine, self.kernel.now + 1000 * S)

    def run(self, seconds: float) -> None:
        self.kernel.run(self.kernel.now + round(seconds * S))

    def follow(self, host: Host) -> list[tuple[int, float]]:
        """Watch "/k", and return a list that fills with (revision, time)."""
        seen: list[tuple[int, float]] = []

        async def read() -> None:
            async for changes in host.registry.watch("/k", Revision(0)):
                seen.extend((change.record.mod_revision, self.kernel.now / S) for change in changes)

        host.spawn(read(), "follow")
        self.run(0.1)
        return seen

    @property
    def others(self) -> list[int]:
        return [member for member in range(3) if member != self.members.leader]

    @property
    def leader(self) -> int:
        assert self.members.leader is not None
        return self.members.leader


def test_clients_spread_over_the_members() -> None:
    harness = Harness()
    hosts = [harness.world.host(f"client-{number}") for number in range(40)]
    for host in hosts:
        harness.do(host.registry.get("/k"))
    at = [session.member for session in harness.server._sessions]
    assert min(at.count(member) for member in range(3)) >= 5


def test_dead_follower_costs_its_clients_only_a_reconnection() -> None:
    """The next member answers without delay, and other clients are unaffected."""
    harness = Harness()
    follower = harness.others[0]
    on_follower, on_leader = harness.client(follower), harness.client(harness.leader)
    harness.server.crash(follower)
    for host in (on_follower, on_leader):
        began = harness.kernel.now
        harness.do(host.registry.put("/k", b""))
        assert (harness.kernel.now - began) / S < 0.5
    assert harness.server.hits[harness.members.machines[follower]] >= 1


def test_dead_leader_stalls_requests_for_one_election() -> None:
    """Followers wait for their election timeout. A pending read is answered afterwards, and a write forwarded to the
    dead leader may be lost.
    """
    harness = Harness()
    host = harness.client(harness.others[0])
    harness.server.crash(harness.leader)
    began = harness.kernel.now
    harness.do(host.registry.get("/k"))
    assert 1.0 <= (harness.kernel.now - began) / S < 2.1
    harness.server.crash(harness.leader)  # the one remaining member has no quorum
    with pytest.raises((Indefinite, RegistryUnavailable)):
        harness.do(host.registry.transact([], [Put(key="/k", value=b"")]))
    assert harness.server.etcd.revision == 1


def test_partitioned_member_eventually_reports_no_leader() -> None:
    """It is silent at first. The other members elect a leader, and its clients move to them."""
    harness = Harness()
    leader = harness.leader
    host = harness.client(leader)
    rule = partition(harness.network, harness.members.machines[leader], "registry")
    assert harness.members.leader is None and harness.members.is_unaware(leader)
    harness.run(2.1)
    assert harness.leader != leader and not harness.members.is_unaware(leader) and not harness.members.serves(leader)
    began = harness.kernel.now
    harness.do(host.registry.put("/k", b""))
    assert (harness.kernel.now - began) / S < 0.5 and rule.hits >= 1
    heal(harness.network)
    assert harness.members.serves(leader)


def _cut_off(harness: Harness, member: int) -> None:
    partition(harness.network, harness.members.machines[member], "registry")


def _frozen(harness: Harness, member: int) -> None:
    harness.members.freeze(member, "frozen")


@pytest.mark.parametrize(
    ("fault", "bug", "within_s"),
    [
        (_cut_off, "watch-stays-at-a-member-apart", (LEADER_LOSS_DETECTION_NS + STREAMS_END_NS) / S + 0.5),
        (_frozen, "watch-stays-at-a-silent-member", 4.5),
    ],
    ids=["cut off", "frozen"],
)
def test_watch_leaves_a_stale_member(fault: Callable[[Harness, int], None], bug: str, within_s: float) -> None:
    """A partitioned follower ends the watch, and a frozen one is silent. The watch moves without missing events, even
    if its owner makes no other request. With the planted bug, it stays.
    """

    def seen_in_time() -> bool:
        harness = Harness()
        follower = harness.others[0]
        watcher, writer = harness.client(follower), harness.client(harness.leader)
        seen = harness.follow(watcher)
        fault(harness, follower)
        began = harness.kernel.now / S
        revision = harness.do(writer.registry.put("/k", b""))
        harness.run(within_s)
        if [one for one, _ in seen] != [revision]:
            return False
        assert seen[0][1] > began + 1, "the watch did not start on the faulty member"
        return True

    assert seen_in_time()
    with planted(bug):
        assert not seen_in_time()


def test_member_ends_the_watches_of_an_unreachable_client() -> None:
    """The first lost message closes the connection, and with it the other watch."""
    harness = Harness()
    host = harness.client(2)
    harness.follow(host)
    harness.follow(host)
    assert len(harness.server._streams) == 2
    harness.server.lose_quorum()
    harness.run((LEADER_LOSS_DETECTION_NS + STREAMS_END_NS) / S - 0.5)
    harness.network.add_rule(Ends(host.machine, "registry", both=True), Cut())
    harness.run(1)
    assert not harness.server._streams


def test_renewal_waits_at_most_half_its_timeout_for_a_dead_member() -> None:
    """This holds even for the minimum ttl of 2 s, where a renewal has 0.5 s."""
    harness = Harness()
    member = harness.others[0]
    host = harness.client(member)
    lease = harness.do(host.registry.grant(2))
    harness.members.freeze(member, "frozen")
    began = harness.kernel.now
    assert harness.do(host.registry.keep_alive(lease.id)) == 2
    assert 0.2 < (harness.kernel.now - began) / S < 0.5


def test_link_rules_can_target_one_member() -> None:
    """A rule for `registry` affects all members, and `*` does not affect links between them."""
    harness = Harness()
    host = harness.client(1)
    machines = harness.members.machines
    partition(harness.network, host.machine, machines[1])
    assert [harness.network.is_connected(host.machine, machine) for machine in machines] == [True, False, True]
    heal(harness.network)
    partition(harness.network, "*", "registry")
    assert not any(harness.network.is_connected(host.machine, machine) for machine in machines)
    assert harness.network.is_connected(machines[0], machines[1]) and harness.members.leader is not None
    heal(harness.network)
    harness.network.add_rule(Ends("*", machines[2], True), Lose(1.0))
    assert harness.network.is_connected(machines[0], machines[2])


def test_loss_of_quorum_expires_no_lease() -> None:
    """Two of three members are frozen for longer than the ttl, and the lease has its full time when they return."""
    harness = Harness()
    host = harness.client(0)
    lease = harness.do(host.registry.grant(4))
    harness.do(host.registry.put("/k", b"", lease.id))
    harness.server.lose_quorum()
    harness.run(20)
    harness.server.regain_quorum()
    harness.run(5)
    assert len(harness.do(host.registry.get("/k")).records) == 1
    harness.run(4)
    assert not harness.do(host.registry.get("/k")).records


def test_history_is_limited_to_the_configured_length() -> None:
    harness = Harness()
    host = harness.client(0)
    harness.server.history = 5
    for number in range(20):
        harness.do(host.registry.put("/k", b"%d" % number))
    etcd = harness.server.etcd
    assert etcd.revision - etcd.compact_revision == 5


def test_elections_depend_only_on_the_seed() -> None:

    def elected(seed: int) -> list[tuple[int, int]]:
        harness = Harness(seed)
        history = []
        for _ in range(5):
            gone = harness.server.members.likely_leader()
            harness.server.crash(gone)
            harness.run(1.5)
            harness.server.restart(gone)
            harness.run(2.5)
            history.append((harness.leader, harness.kernel.events))
        return history

    assert elected(3) == elected(3)
    assert len({tuple(elected(seed)) for seed in range(5)}) > 1

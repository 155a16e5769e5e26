"""How clients experience a dead, frozen or partitioned member of the simulated registry."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from palm.errors import Indefinite, RegistryUnavailable
from palm.lab.planted import planted
from palm.ports.registry import Put, Revision
from palm.sim.host import Host
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Cut, Ends, Lose
from palm.sim.registry.members import LEADER_LOSS_DETECTION_NS, STREAMS_END_NS
from palm.sim.world import World

S = NANOSECONDS


class Scene:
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
        raise AssertionError("nobody begins there")

    async def _seen(self, host: Host, at: int) -> bool:
        """Return whether the host is not connected to member `at`."""
        await host.registry.get("/k")
        return all(session.member != at or session.up.path.src != host.machine for session in self.server._sessions)

    def do(self, coroutine: Any) -> Any:
        return self.kernel.complete(coroutine, self.kernel.now + 1000 * S)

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
    scene = Scene()
    hosts = [scene.world.host(f"client-{number}") for number in range(40)]
    for host in hosts:
        scene.do(host.registry.get("/k"))
    at = [session.member for session in scene.server._sessions]
    assert min(at.count(member) for member in range(3)) >= 5


def test_dead_follower_costs_its_clients_only_a_reconnection() -> None:
    """The next member answers without delay, and other clients are unaffected."""
    scene = Scene()
    follower = scene.others[0]
    here, there = scene.client(follower), scene.client(scene.leader)
    scene.server.crash(follower)
    for host in (here, there):
        began = scene.kernel.now
        scene.do(host.registry.put("/k", b""))
        assert (scene.kernel.now - began) / S < 0.5
    assert scene.server.hits[scene.members.machines[follower]] >= 1


def test_dead_leader_stalls_requests_for_one_election() -> None:
    """Followers wait for their election timeout. A pending read is answered afterwards, and a write forwarded to the
    dead leader may be lost.
    """
    scene = Scene()
    host = scene.client(scene.others[0])
    scene.server.crash(scene.leader)
    began = scene.kernel.now
    scene.do(host.registry.get("/k"))
    assert 1.0 <= (scene.kernel.now - began) / S < 2.1
    scene.server.crash(scene.leader)  # the one remaining member has no quorum
    with pytest.raises((Indefinite, RegistryUnavailable)):
        scene.do(host.registry.transact([], [Put(key="/k", value=b"")]))
    assert scene.server.etcd.revision == 1


def test_partitioned_member_eventually_reports_no_leader() -> None:
    """It is silent at first. The other members elect a leader, and its clients move to them."""
    scene = Scene()
    leader = scene.leader
    host = scene.client(leader)
    rule = scene.network.cut(scene.members.machines[leader], "registry")
    assert scene.members.leader is None and scene.members.is_unaware(leader)
    scene.run(2.1)
    assert scene.leader != leader and not scene.members.is_unaware(leader) and not scene.members.serves(leader)
    began = scene.kernel.now
    scene.do(host.registry.put("/k", b""))
    assert (scene.kernel.now - began) / S < 0.5 and rule.hits >= 1
    scene.network.heal()
    assert scene.members.serves(leader)


def _cut_off(scene: Scene, member: int) -> None:
    scene.network.cut(scene.members.machines[member], "registry")


def _frozen(scene: Scene, member: int) -> None:
    scene.members.freeze(member, "frozen")


@pytest.mark.parametrize(
    ("trouble", "bug", "within_s"),
    [
        (_cut_off, "watch-stays-at-a-member-apart", (LEADER_LOSS_DETECTION_NS + STREAMS_END_NS) / S + 0.5),
        (_frozen, "watch-stays-at-a-silent-member", 4.5),
    ],
    ids=["cut off", "frozen"],
)
def test_watch_leaves_a_stale_member(trouble: Callable[[Scene, int], None], bug: str, within_s: float) -> None:
    """A partitioned follower ends the watch, and a frozen one is silent. The watch moves without missing events, even
    if its owner makes no other request. With the planted bug, it stays.
    """

    def seen_in_time() -> bool:
        scene = Scene()
        follower = scene.others[0]
        watcher, writer = scene.client(follower), scene.client(scene.leader)
        seen = scene.follow(watcher)
        trouble(scene, follower)
        began = scene.kernel.now / S
        revision = scene.do(writer.registry.put("/k", b""))
        scene.run(within_s)
        if [one for one, _ in seen] != [revision]:
            return False
        assert seen[0][1] > began + 1, "it was not at that member: this proves nothing"
        return True

    assert seen_in_time()
    with planted(bug):
        assert not seen_in_time()


def test_member_ends_the_watches_of_an_unreachable_client() -> None:
    """The first lost message closes the connection, and with it the other watch."""
    scene = Scene()
    host = scene.client(2)
    scene.follow(host)
    scene.follow(host)
    assert len(scene.server._streams) == 2
    scene.server.lose_quorum()
    scene.run((LEADER_LOSS_DETECTION_NS + STREAMS_END_NS) / S - 0.5)
    scene.network.add_rule(Ends(host.machine, "registry", both=True), Cut())
    scene.run(1)
    assert not scene.server._streams


def test_renewal_waits_at_most_half_its_timeout_for_a_dead_member() -> None:
    """This holds even for the minimum ttl of 2 s, where a renewal has 0.5 s."""
    scene = Scene()
    member = scene.others[0]
    host = scene.client(member)
    lease = scene.do(host.registry.grant(2))
    scene.members.freeze(member, "frozen")
    began = scene.kernel.now
    assert scene.do(host.registry.keep_alive(lease.id)) == 2
    assert 0.2 < (scene.kernel.now - began) / S < 0.5


def test_link_rules_can_target_one_member() -> None:
    """A rule for `registry` affects all members, and `*` does not affect links between them."""
    scene = Scene()
    host = scene.client(1)
    places = scene.members.machines
    scene.network.cut(host.machine, places[1])
    assert [scene.network.is_connected(host.machine, place) for place in places] == [True, False, True]
    scene.network.heal()
    scene.network.cut("*", "registry")
    assert not any(scene.network.is_connected(host.machine, place) for place in places)
    assert scene.network.is_connected(places[0], places[1]) and scene.members.leader is not None
    scene.network.heal()
    scene.network.add_rule(Ends("*", places[2], True), Lose(1.0))
    assert scene.network.is_connected(places[0], places[2])


def test_loss_of_quorum_expires_no_lease() -> None:
    """Two of three members are frozen for longer than the ttl, and the lease has its full time when they return."""
    scene = Scene()
    host = scene.client(0)
    lease = scene.do(host.registry.grant(4))
    scene.do(host.registry.put("/k", b"", lease.id))
    scene.server.lose_quorum()
    scene.run(20)
    scene.server.regain_quorum()
    scene.run(5)
    assert len(scene.do(host.registry.get("/k")).records) == 1
    scene.run(4)
    assert not scene.do(host.registry.get("/k")).records


def test_history_is_limited_to_the_configured_length() -> None:
    scene = Scene()
    host = scene.client(0)
    scene.server.history = 5
    for number in range(20):
        scene.do(host.registry.put("/k", b"%d" % number))
    etcd = scene.server.etcd
    assert etcd.revision - etcd.compact_revision == 5


def test_elections_depend_only_on_the_seed() -> None:

    def elected(seed: int) -> list[tuple[int, int]]:
        scene = Scene(seed)
        history = []
        for _ in range(5):
            gone = scene.server.members.likely_leader()
            scene.server.crash(gone)
            scene.run(1.5)
            scene.server.restart(gone)
            scene.run(2.5)
            history.append((scene.leader, scene.kernel.events))
        return history

    assert elected(3) == elected(3)
    assert len({tuple(elected(seed)) for seed in range(5)}) > 1

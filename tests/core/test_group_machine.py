"""The system state machine with leaders and workers: two stages whose leaders are elected by a model of the registry.

The model keeps the registry's guarantees (one holder per key, expiring leases, increasing terms), but may deliver
events arbitrarily late. A leader that is cut off from the registry may keep leading while a new leader is elected. No
message may be lost or delivered twice.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import precondition, rule

from palm.core.delivery.quarantine import MAX_DEATHS
from palm.core.effect import Effect, PublishRole, Send
from palm.core.event import Deposed, Elected, InstanceDown, InstancesListed, InstanceUp, RegistryReachable
from palm.core.message import Direction, Instance, Peer
from palm.core.parallel.butterfly import ButterflyNode
from palm.core.peers.terms import LEASE_MARGIN_NS
from palm.testing.harness import NS
from tests.core.test_system_machine import SERVERS, System
from tests.support.examples import ALL

LEASE = 5 * NS


class Key(NamedTuple):
    """A server's leader key in the registry."""

    holder: Peer
    term: int
    until: int


class Groups(System):
    def __init__(self) -> None:
        super().__init__()
        self.keys: dict[str, Key] = {}
        self.revision = 0
        self.leads_until: dict[int, int] = {}
        """For each term, until when its leader believes that it may act."""
        self.registry_unreachable: dict[Peer, None] = {}

    # -- the world ----------------------------------------------------------------------------------------------------

    def node_of(self, instance: Instance) -> ButterflyNode:
        return ButterflyNode(
            peer=instance.peer, server=instance.server, functions=("f", "g"), max_in_flight=8, now=self.now
        )

    def start(self, server: str) -> None:
        before = set(self.alive)
        super().start(server)
        (peer,) = set(self.alive) - before
        process = self.processes[peer]
        # An instance of a parallel server watches its own server.
        process.watched_servers.append(server)
        process.registry_events += [InstanceUp(sibling) for sibling in self.alive.values() if sibling.server == server]
        process.registry_events.append(InstancesListed(server))

    def perform(self, at: Peer, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case PublishRole(role, term):
                    matching = self.alive[at] = replace(self.alive[at], role=role, term=term)
                    if at not in self.registry_unreachable:
                        self.broadcast(matching.server, InstanceUp(matching))
                case Send(_, batch) if (
                    batch.header.direction == Direction.TO_WORKER and at not in self.registry_unreachable
                ):
                    assert self.now < self.leads_until[batch.header.term], (
                        "an instance acted as the leader after its lease expired"
                    )
        super().perform(at, effects)

    def expire_leader_key(self, server: str) -> None:
        """Delete the key if its holder is gone or its lease has expired. A live holder finds out later."""
        key = self.keys.get(server)
        if key is not None and (key.holder not in self.alive or key.until <= self.now):
            del self.keys[server]
            if key.holder in self.processes:
                self.processes[key.holder].registry_events.append(Deposed())

    def deliver_registry_events_to(self, peer: Peer) -> None:
        if peer not in self.registry_unreachable:
            super().deliver_registry_events_to(peer)

    def renewals(self) -> None:
        """Deliver the result of each instance's lease renewal."""
        for peer in self.alive:
            self.post(peer, RegistryReachable(0 if peer in self.registry_unreachable else self.now + LEASE // 2))

    # -- rules --------------------------------------------------------------------------------------------------------

    @rule(server=st.sampled_from(SERVERS), which=st.integers(0, 2))
    def campaign(self, server: str, which: int) -> None:
        """Elect an instance if there is no leader, or else renew the leader's lease."""
        self.expire_leader_key(server)
        matching = [
            peer for peer, one in self.alive.items() if one.server == server and peer not in self.registry_unreachable
        ]
        if server not in self.keys:
            if which >= len(matching):
                return
            self.revision += 1
            self.keys[server] = Key(matching[which], self.revision, 0)
        key = self.keys[server]
        if key.holder in self.registry_unreachable:
            return
        self.keys[server] = key._replace(until=self.now + LEASE)
        self.leads_until[key.term] = self.now + LEASE - LEASE_MARGIN_NS
        self.processes[key.holder].registry_events.append(Elected(key.term, self.leads_until[key.term]))

    @precondition(lambda self: self.keys)
    @rule(data=st.data())
    def resign(self, data: st.DataObject) -> None:
        """Have a leader resign. It knows before the others do."""
        server = data.draw(st.sampled_from(sorted(self.keys)))
        if self.keys[server].holder in self.registry_unreachable:
            return
        holder = self.keys.pop(server).holder
        if holder in self.processes:
            self.processes[holder].registry_events.append(Deposed())
            self.deliver_registry_events_to(holder)

    @rule(server=st.sampled_from(SERVERS), which=st.integers(0, 2))
    def lapse(self, server: str, which: int) -> None:
        """Expire a live instance's lease. The others see it as lost while it keeps running, and it registers again."""
        matching = [peer for peer, instance in self.alive.items() if instance.server == server]
        # Limit in docs/guarantees.md: "An instance that is frozen or cut off until its lease expires counts
        # as dead too, so three unrelated faults can make a dead letter of a harmless message."
        if which < len(matching) and self.deaths[server] < MAX_DEATHS - 1:
            peer = matching[which]
            self.deaths[server] += 1
            self.broadcast(server, InstanceDown(server, peer))
            self.broadcast(server, InstanceUp(self.alive[peer]))
            if server in self.keys and self.keys[server].holder == peer:
                del self.keys[server]
                self.processes[peer].registry_events.append(Deposed())

    @precondition(lambda self: self.alive)
    @rule(data=st.data(), some=st.booleans(), seconds=st.sampled_from([0.01, 6.0]))
    def cut_off(self, data: st.DataObject, some: bool, seconds: float) -> None:
        """Make the registry unreachable for some or all instances, possibly for longer than a lease."""
        peers = sorted(self.alive)
        for peer in data.draw(st.lists(st.sampled_from(peers), unique=True)) if some else peers:
            self.registry_unreachable[peer] = None
        self.wait(seconds)

    @precondition(lambda self: self.registry_unreachable)
    @rule(really=st.integers(0, 3))
    def reach(self, really: int = 0) -> None:
        """Make the registry reachable again. Each instance first learns what happened to its lease."""
        if really:
            return  # outages last longer than most other steps
        back, self.registry_unreachable = self.registry_unreachable, {}
        for peer in back:
            if peer in self.alive:
                key = self.keys.get(self.alive[peer].server)
                if key is None or key.holder != peer or key.until <= self.now:
                    self.post(peer, Deposed())
                self.broadcast(self.alive[peer].server, InstanceUp(self.alive[peer]))
        for server in SERVERS:
            self.campaign(server, 0)
        self.renewals()

    @precondition(
        lambda self: any(
            self.processes[peer].registry_events for peer in self.processes if peer not in self.registry_unreachable
        )
    )
    @rule(data=st.data())
    def registry_events(self, data: st.DataObject) -> None:
        told = [
            peer
            for peer, process in self.processes.items()
            if process.registry_events and peer not in self.registry_unreachable
        ]
        at = data.draw(st.sampled_from(sorted(told)))
        self.post(at, self.processes[at].registry_events.pop(0))

    @rule(seconds=st.sampled_from([0.01, 0.5, 0.5, 2.0, 6.0]))
    def wait(self, seconds: float) -> None:
        for _ in range(max(1, int(seconds))):
            super().wait(min(seconds, 1.0))
            self.renewals()

    @rule(rounds=st.integers(1, 3))
    def run_without_faults(self, rounds: int) -> None:
        for server in SERVERS:
            self.campaign(server, 0)
        super().run_without_faults(rounds)

    def teardown(self) -> None:
        self.reach()
        super().teardown()


TestGroups = Groups.TestCase
TestGroups.settings = settings(
    max_examples=60 if ALL else 10,
    stateful_step_count=60,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)

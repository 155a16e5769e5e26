"""Elections and terms under registry faults, on a simulated registry and without the rest of a server."""

from __future__ import annotations

import pytest

from palm.core.event import Deposed, Elected, Event, RegistryReachable
from palm.core.peers.terms import LEASE_MARGIN_NS
from palm.ports.registry import Compare, Delete, Put
from palm.runtime.registry.election import Election, TermRecord
from palm.runtime.registry.registration import Registration
from palm.sim.kernel import NANOSECONDS
from palm.sim.world import World
from tests.support.kernels import run_to_end

KEY, COUNT = "/palm/palm/leaders/one", "/palm/palm/terms/one"


class Candidate:
    def __init__(self, world: World, name: str) -> None:
        self.host = world.host(name)
        self.events: list[Event] = []
        self.latest_term = 0
        self.warned, self.logged = list[str](), list[str]()
        self.registration = Registration(
            self.host,
            f"/palm/palm/instances/one/{name}",
            name.encode(),
            may_idle=lambda: not self.election.is_leader,
            on_renewed=lambda: self.election.on_lease_changed(),
            on_silence=lambda error: self.election.on_registry_silent(error),
        )
        self.election = Election(
            self.host,
            self.registration,
            KEY,
            self.events.append,
            count_key=COUNT,
            latest=lambda: self.latest_term,
            log=self.logged.append,
            warn=self.warned.append,
        )

    async def start(self) -> None:
        await self.registration.start()
        self.election.start()

    @property
    def term(self) -> int:
        """The candidate's term, or 0 while it does not lead."""
        last = [event for event in self.events if isinstance(event, Elected | Deposed)][-1:]
        return last[0].term if last and isinstance(last[0], Elected) else 0


class Scene:
    def __init__(self, *names: str) -> None:
        self.world = World(7)
        self.all = [Candidate(self.world, name) for name in names]
        for candidate in self.all:
            self.start(candidate)

    def start(self, candidate: Candidate) -> None:
        run_to_end(self.world.kernel, candidate.start(), self.world.kernel.now + 60 * NANOSECONDS)
        self.run(0.5)

    def run(self, seconds: float) -> None:
        self.world.kernel.run(self.world.kernel.now + round(seconds * NANOSECONDS))

    def delete_key(self) -> None:
        """Delete the leader key, as an operator might."""
        deleting = self.world.host("operator").registry.delete(KEY)
        run_to_end(self.world.kernel, deleting, self.world.kernel.now + NANOSECONDS)

    def lose_data(self) -> None:
        self.world.registry.lose_data()
        self.world.registry.up()

    def terms(self) -> list[int]:
        return [candidate.term for candidate in self.all if candidate.term]


def test_term_equals_the_revision_while_the_registry_keeps_its_data() -> None:
    scene = Scene("a", "b")
    (record,) = scene.world.registry.etcd._store.read(KEY.encode())
    assert scene.terms() == [record.create_revision]


def test_retiring_instance_is_not_elected() -> None:
    """This holds even without other candidates, because messages would go to an instance that is about to exit."""
    scene = Scene("a", "b")
    leader, other = sorted(scene.all, key=lambda candidate: -candidate.term)
    other.election.retire()
    run_to_end(scene.world.kernel, leader.election.resign(), scene.world.kernel.now + NANOSECONDS)
    scene.run(10)
    assert scene.terms() == []


def test_leader_that_lost_its_lease_is_deposed() -> None:
    """It does not wait for the watch to report that its key is gone."""
    scene = Scene("a", "b")
    [leader] = [candidate for candidate in scene.all if candidate.term]
    scene.world.registry.lag_watch(4 * NANOSECONDS)
    assert leader.registration.lease is not None
    scene.world.registry.expire(leader.registration.lease)
    leader.events.clear()
    while leader.registration.lease is not None:
        scene.run(0.01)
    assert [type(event) for event in leader.events if not isinstance(event, RegistryReachable)] == [Deposed]


def test_server_with_a_similar_name_deposes_nobody() -> None:
    """Changes to the leader key of `one2` do not affect `candidate`."""
    scene = Scene("a")
    [leader], registry = scene.all, scene.world.host("other").registry
    for change in (registry.put(f"{KEY}2", b"x"), registry.delete(f"{KEY}2")):
        run_to_end(scene.world.kernel, change, scene.world.kernel.now + NANOSECONDS)
        scene.run(0.5)
    assert not any(isinstance(event, Deposed) for event in leader.events)


def test_leader_that_steps_aside_leads_again_if_nobody_else_does() -> None:
    """It waits four seconds for others. If there is another candidate, that one leads at once."""
    scene = Scene("a")
    [leader] = scene.all
    run_to_end(scene.world.kernel, leader.election.step_aside(), scene.world.kernel.now + NANOSECONDS)
    scene.run(3.5)
    assert scene.terms() == []
    scene.run(1.5)
    assert scene.terms() == [leader.term] != [0]
    scene.all.append(Candidate(scene.world, "b"))
    scene.start(scene.all[1])
    run_to_end(scene.world.kernel, leader.election.step_aside(), scene.world.kernel.now + NANOSECONDS)
    scene.run(0.5)
    assert scene.terms() == [scene.all[1].term] != [0]


def test_leader_that_cannot_delete_its_key_keeps_leading() -> None:
    """No other instance could be elected."""
    scene = Scene("a", "b")
    [leader] = [candidate for candidate in scene.all if candidate.term]
    before = leader.term
    scene.world.registry.lose_write_responses(applied="none")
    run_to_end(scene.world.kernel, leader.election.step_aside(), scene.world.kernel.now + 10 * NANOSECONDS)
    scene.run(5)
    assert leader.term == before and scene.terms() == [before]


def test_leader_leads_again_after_an_outage() -> None:
    """It may have kept working meanwhile. All instances log the missing leader and the recovery."""
    scene = Scene(*"abcde")
    [leader] = [candidate for candidate in scene.all if candidate.term]
    for candidate in scene.all:
        candidate.latest_term = leader.term
    scene.world.registry.down()
    scene.run(12)
    assert all(RegistryReachable(0) in candidate.events for candidate in scene.all)
    assert all("has had no elected leader for" in line for candidate in scene.all for line in candidate.warned)
    assert [len(candidate.warned) for candidate in scene.all] == [1] * 5
    scene.world.registry.up()
    scene.run(8)
    assert scene.terms() == [leader.term] != [0]
    assert all("has an elected leader again" in candidate.warned[-1] for candidate in scene.all)


def test_previous_leader_has_priority_after_an_outage() -> None:
    """The others wait for it, even if its lease has expired."""
    scene = Scene(*"abcde")
    [leader] = [candidate for candidate in scene.all if candidate.term]
    before = leader.term
    scene.world.registry.down()
    scene.run(12)
    assert leader.registration.lease is not None
    scene.world.registry.expire(leader.registration.lease)
    scene.world.registry.up()
    scene.run(3)
    assert scene.terms() == [leader.term] and leader.term > before


def test_short_outage_does_not_change_the_leader() -> None:
    """It also does not delay the election when the leader later leaves."""
    scene = Scene("a", "b", "c")
    [leader], before = [candidate for candidate in scene.all if candidate.term], scene.terms()
    scene.world.registry.down()
    scene.run(1.5)
    scene.world.registry.up()
    scene.run(5)
    assert scene.terms() == before and [candidate.warned for candidate in scene.all] == [[]] * 3
    scene.world.registry.down()
    scene.run(1.5)
    scene.world.registry.up()
    scene.run(1)
    run_to_end(scene.world.kernel, leader.election.resign(), scene.world.kernel.now + NANOSECONDS)
    scene.run(1)
    assert scene.terms() != before and len(scene.terms()) == 1


def test_follower_with_a_new_lease_does_not_change_the_leader() -> None:
    """It reads the registry again and finds the same state."""
    scene = Scene("a", "b")
    before = scene.terms()
    [other] = [candidate for candidate in scene.all if not candidate.term]
    assert other.registration.lease is not None
    scene.world.registry.expire(other.registration.lease)
    scene.run(5)
    assert other.registration.registrations == 2
    assert scene.terms() == before and [candidate.warned for candidate in scene.all] == [[], []]


def test_failed_election_is_logged() -> None:
    """Here, lease renewals work but writes are lost."""
    scene = Scene("a", "b")
    scene.delete_key()
    scene.world.registry.lose_write_responses(1000, "none")
    scene.run(30)
    for candidate in scene.all:
        assert candidate.logged and all(line.startswith("election: ") for line in candidate.logged)
        assert [line.split(": ")[1] for line in candidate.warned] == ["the election failed"]
    scene.world.registry.lose_write_responses(0)
    scene.run(10)
    assert len(scene.terms()) == 1


def test_leader_that_missed_an_election_stops_when_it_finds_out() -> None:
    """The registry has compacted the events that the leader's watch had not seen."""
    scene = Scene("a")
    registry = scene.world.host("other").registry
    scene.world.registry.lag_watch(3600 * NANOSECONDS)
    taking = registry.transact([], [Delete(key=KEY)]), registry.transact([], [Put(key=KEY, value=b"other")])
    for change in taking:
        run_to_end(scene.world.kernel, change, scene.world.kernel.now + NANOSECONDS)
    assert len(scene.terms()) == 1
    scene.world.registry.compact()
    scene.world.registry.drop_watches()
    scene.world.registry.lag_watch(0)
    scene.run(1)
    assert scene.terms() == []


def test_candidate_rechecks_the_registry_after_seeing_a_higher_term() -> None:
    """The watch is silent if the registry was restored from older data."""
    scene = Scene("a", "b")
    for candidate in scene.all:
        if not candidate.term:
            candidate.latest_term = 1000
    scene.run(5)
    (term,) = scene.terms()
    assert term > 1000


def test_resigning_follower_does_not_affect_the_leader() -> None:
    scene = Scene("a", "b")
    before = scene.terms()
    [other] = [candidate for candidate in scene.all if not candidate.term]
    run_to_end(scene.world.kernel, other.election.resign(), scene.world.kernel.now + NANOSECONDS)
    scene.run(1)
    assert scene.terms() == before


def test_leader_that_lost_its_key_leads_again_only_in_a_new_term() -> None:
    scene = Scene("a")
    [leader] = scene.all
    scene.delete_key()
    scene.run(1)
    first, lost, again, *_ = [event for event in leader.events if not isinstance(event, RegistryReachable)]
    assert isinstance(lost, Deposed) and first.term < again.term


def test_silent_watch_is_detected() -> None:
    """The key is also polled."""
    scene = Scene("a", "b")
    [leader] = [candidate for candidate in scene.all if candidate.term]
    [other] = [candidate for candidate in scene.all if not candidate.term]
    scene.run(20)
    assert other.logged == [], "it was there"
    scene.world.registry.lag_watch(3600 * NANOSECONDS)
    run_to_end(scene.world.kernel, leader.election.resign(), scene.world.kernel.now + NANOSECONDS)
    scene.run(16)
    assert scene.terms() == [other.term] != [0] and "missed 1 changes" in other.logged[0]


def test_each_renewal_extends_the_leadership() -> None:
    scene = Scene("a", "b")
    assert all(isinstance(candidate.events[0], RegistryReachable) for candidate in scene.all)
    [leader] = [candidate for candidate in scene.all if candidate.term]
    scene.run(10)
    assert leader.events[-2:] == [
        RegistryReachable(leader.registration.reachable_until),
        Elected(leader.term, leader.registration.valid_until - LEASE_MARGIN_NS),
    ]


def test_resigning_during_an_outage_logs_that_the_lease_must_expire() -> None:
    scene = Scene("a")
    scene.world.registry.down()
    run_to_end(scene.world.kernel, scene.all[0].election.resign(), scene.world.kernel.now + 60 * NANOSECONDS)
    assert f"{KEY} could not be deleted" in scene.all[0].logged[-1]


@pytest.mark.parametrize("value", [b"garbage", b"7 7", b"%d 0 0" % 2**63, b"9" * 5000 + b" 0 0"])
def test_invalid_term_record_is_ignored(value: bytes) -> None:
    scene = Scene()
    writing = scene.world.host("other").registry.put(COUNT, value)
    run_to_end(scene.world.kernel, writing, scene.world.kernel.now + NANOSECONDS)
    scene.all.append(Candidate(scene.world, "a"))
    scene.start(scene.all[0])
    (record,) = scene.world.registry.etcd._store.read(KEY.encode())
    assert scene.terms() == [record.create_revision]


def test_data_loss_is_handled_once() -> None:
    """This holds even if the registry also lost the record of an earlier loss before any instance led."""
    scene = Scene(*"abcd")
    for candidate in scene.all:
        candidate.election.term_record = TermRecord(revision=10**6, offset=2000)
    scene.lose_data()
    scene.run(10)
    (term,) = scene.terms()
    assert term > 2000
    [warned] = [line for candidate in scene.all for line in candidate.warned]
    assert "has lost data" in warned


def test_data_loss_is_detected_after_the_registry_reaches_the_same_revision() -> None:
    """The next term is higher anyway, but a store must not trust its replica set record."""
    scene = Scene()
    scene.all = [Candidate(scene.world, name) for name in "ab"]
    scene.world.registry.backup()
    for candidate in scene.all:
        scene.start(candidate)
    scene.lose_data()
    registry = scene.world.host("other").registry
    for _ in range(20):
        run_to_end(scene.world.kernel, registry.put("/other", b""), scene.world.kernel.now + NANOSECONDS)
    scene.run(10)
    assert len(scene.terms()) == 1 and all(candidate.election.term_record.loss_revision > 20 for candidate in scene.all)


def test_leader_elected_during_loss_recovery_keeps_its_key() -> None:
    scene = Scene("a", "b")
    [leader] = [candidate for candidate in scene.all if candidate.term]
    [other] = [candidate for candidate in scene.all if candidate is not leader]
    before = leader.election.leader._replace(created=leader.election.leader.created - 1)
    raising = other.election._raise_term(before, other.election.term_record, leader.term, before.created)
    run_to_end(scene.world.kernel, raising, scene.world.kernel.now + NANOSECONDS)
    scene.run(1)
    assert leader.term == leader.election.leader.term and scene.terms() == [leader.term]
    assert not any(isinstance(event, Deposed) for event in leader.events[1:])


def test_term_after_data_loss_exceeds_all_earlier_terms() -> None:
    """A leader is elected within a lease plus five seconds, whichever terms the candidates have seen."""
    scene = Scene("a", "b", "c")
    scene.all[2].latest_term = 1000
    scene.lose_data()
    scene.run(10)
    (term,) = scene.terms()
    assert term > 1000
    scene.all.append(Candidate(scene.world, "newcomer"))
    scene.start(scene.all[-1])
    assert [candidate.election.leader.term for candidate in scene.all] == [term] * 4, "who comes later learns the same"


def test_uninformed_newcomer_elected_after_data_loss_steps_down() -> None:
    """It leads in a term that was used before, so the others force a new election."""
    scene = Scene("a", "b")
    (before,) = scene.terms()
    scene.lose_data()
    scene.all.append(Candidate(scene.world, "newcomer"))
    scene.start(scene.all[-1])
    scene.run(10)
    (term,) = scene.terms()
    assert term > before


def test_leader_without_a_term_record_is_replaced_after_terms_were_raised() -> None:
    """Its term is only a revision, which all others would reject."""
    scene = Scene("a", "b")
    scene.all[0].latest_term = 1000
    scene.lose_data()
    scene.run(10)
    (before,) = scene.terms()
    registry = scene.world.host("earlier").registry
    key = Compare(key=KEY, target="version", operator=">", value=0)
    run_to_end(scene.world.kernel, registry.transact([key], [Delete(key=KEY)]), scene.world.kernel.now + NANOSECONDS)
    run_to_end(
        scene.world.kernel,
        registry.transact([], [Put(key=KEY, value=b"/palm/palm/instances/one/earlier")]),
        scene.world.kernel.now + NANOSECONDS,
    )
    scene.run(3)
    (term,) = scene.terms()
    assert term > before


def test_reused_revision_does_not_hide_data_loss() -> None:
    """A candidate that remembers the term record from before the loss, at the same revision, must not overwrite the
    newer record.
    """
    scene = Scene("witness")
    scene.all[0].latest_term = 1000
    scene.lose_data()
    scene.run(10)
    (before,) = scene.terms()
    known = scene.all[0].election.term_record
    run_to_end(scene.world.kernel, scene.all[0].election.resign(), scene.world.kernel.now + NANOSECONDS)
    late = Candidate(scene.world, "late")
    late.election.term_record = TermRecord(revision=known.revision, lease=7)
    scene.start(late)
    scene.run(10)
    assert late.term > before and late.election.term_record.loss_revision >= known.loss_revision > 0

"""How terms go on when the registry does not: each election on a simulated registry, with nothing else of a server."""

from __future__ import annotations

import pytest

from palm.core.event import Deposed, Elected, Event, InTouch
from palm.core.peers.terms import LEASE_MARGIN_NS
from palm.ports.registry import Compare, Delete, Put
from palm.runtime.registry.election import Election, TermRecord
from palm.runtime.registry.registration import Registration
from palm.sim.kernel import NANOSECONDS
from palm.sim.world import World

KEY, COUNT = "/palm/palm/leaders/one", "/palm/palm/terms/one"


class Candidate:
    def __init__(self, world: World, name: str) -> None:
        self.host = world.host(name)
        self.events: list[Event] = []
        self.heard = 0
        self.said, self.logged = list[str](), list[str]()
        self.registration = Registration(self.host, f"/palm/palm/instances/one/{name}", name.encode())
        self.election = Election(
            self.host,
            self.registration,
            KEY,
            self.events.append,
            count_key=COUNT,
            latest=lambda: self.heard,
            log=self.logged.append,
            warn=self.said.append,
        )

    async def start(self) -> None:
        await self.registration.start()
        self.election.start()

    @property
    def term(self) -> int:
        """0 while it does not lead."""
        last = [event for event in self.events if isinstance(event, Elected | Deposed)][-1:]
        return last[0].term if last and isinstance(last[0], Elected) else 0


class Scene:
    def __init__(self, *names: str) -> None:
        self.world = World(7)
        self.all = [Candidate(self.world, name) for name in names]
        for one in self.all:
            self.start(one)

    def start(self, one: Candidate) -> None:
        self.world.kernel.complete(one.start(), self.world.kernel.now + 60 * NANOSECONDS)
        self.run(0.5)

    def run(self, seconds: float) -> None:
        self.world.kernel.run(self.world.kernel.now + round(seconds * NANOSECONDS))

    def delete_key(self) -> None:
        """As an operator may."""
        deleting = self.world.host("operator").registry.delete(KEY)
        self.world.kernel.complete(deleting, self.world.kernel.now + NANOSECONDS)

    def lose_data(self) -> None:
        self.world.registry.lose_data()
        self.world.registry.up()

    def terms(self) -> list[int]:
        return [one.term for one in self.all if one.term]


def test_a_term_is_a_revision_as_long_as_the_registry_keeps_its_data() -> None:
    """So that instances of earlier releases, which know nothing else, count alike."""
    scene = Scene("a", "b")
    (record,) = scene.world.registry.etcd._store.read(KEY.encode())
    assert scene.terms() == [record.create_revision]


def test_who_is_about_to_leave_is_not_elected() -> None:
    """Not even if there is nobody else: its messages would go to one that ends."""
    scene = Scene("a", "b")
    leader, other = sorted(scene.all, key=lambda one: -one.term)
    other.election.retire()
    scene.world.kernel.complete(leader.election.resign(), scene.world.kernel.now + NANOSECONDS)
    scene.run(10)
    assert scene.terms() == []


def test_who_has_lost_its_lease_does_not_go_on() -> None:
    """Even where the watch is late to say that its key is gone."""
    scene = Scene("a", "b")
    [leader] = [one for one in scene.all if one.term]
    scene.world.registry.lag_watch(4 * NANOSECONDS)
    assert leader.registration.lease is not None
    scene.world.registry.expire(leader.registration.lease)
    leader.events.clear()
    while leader.registration.lease is not None:
        scene.run(0.01)
    assert [type(event) for event in leader.events if not isinstance(event, InTouch)] == [Deposed]


def test_a_server_whose_name_only_begins_alike_deposes_nobody() -> None:
    """What becomes of the leader of `one2` is nothing to `one`."""
    scene = Scene("a")
    [leader], registry = scene.all, scene.world.host("other").registry
    for change in (registry.put(f"{KEY}2", b"x"), registry.delete(f"{KEY}2")):
        scene.world.kernel.complete(change, scene.world.kernel.now + NANOSECONDS)
        scene.run(0.5)
    assert not any(isinstance(event, Deposed) for event in leader.events)


def test_who_steps_aside_leads_again_if_nobody_else_does() -> None:
    """After four seconds, in which others can; and with another one there, that one leads at once."""
    scene = Scene("a")
    [leader] = scene.all
    scene.world.kernel.complete(leader.election.step_aside(), scene.world.kernel.now + NANOSECONDS)
    scene.run(3.5)
    assert scene.terms() == []
    scene.run(1.5)
    assert scene.terms() == [leader.term] != [0]
    scene.all.append(Candidate(scene.world, "b"))
    scene.start(scene.all[1])
    scene.world.kernel.complete(leader.election.step_aside(), scene.world.kernel.now + NANOSECONDS)
    scene.run(0.5)
    assert scene.terms() == [scene.all[1].term] != [0]


def test_who_cannot_delete_its_key_leads_on() -> None:
    """Nobody else could be elected."""
    scene = Scene("a", "b")
    [leader] = [one for one in scene.all if one.term]
    before = leader.term
    scene.world.registry.unsure(applied="none")
    scene.world.kernel.complete(leader.election.step_aside(), scene.world.kernel.now + 10 * NANOSECONDS)
    scene.run(5)
    assert leader.term == before and scene.terms() == [before]


def test_after_an_outage_who_led_leads_again() -> None:
    """It may have worked on. All say that nobody is elected, since when, and when that is over."""
    scene = Scene(*"abcde")
    [leader] = [one for one in scene.all if one.term]
    for one in scene.all:
        one.heard = leader.term
    scene.world.registry.down()
    scene.run(12)
    assert all(InTouch(0) in one.events for one in scene.all)
    assert all("has had no elected leader for" in line for one in scene.all for line in one.said)
    assert [len(one.said) for one in scene.all] == [1] * 5
    scene.world.registry.up()
    scene.run(8)
    assert scene.terms() == [leader.term] != [0]
    assert all("has an elected leader again" in one.said[-1] for one in scene.all)


def test_after_an_outage_who_led_is_elected_before_others() -> None:
    """Even where its lease has ended meanwhile: the others wait for it."""
    scene = Scene(*"abcde")
    [leader] = [one for one in scene.all if one.term]
    before = leader.term
    scene.world.registry.down()
    scene.run(12)
    assert leader.registration.lease is not None
    scene.world.registry.expire(leader.registration.lease)
    scene.world.registry.up()
    scene.run(3)
    assert scene.terms() == [leader.term] and leader.term > before


def test_a_short_outage_changes_no_leader() -> None:
    """Nor does it keep anybody from standing for election when the leader leaves."""
    scene = Scene("a", "b", "c")
    [leader], before = [one for one in scene.all if one.term], scene.terms()
    scene.world.registry.down()
    scene.run(1.5)
    scene.world.registry.up()
    scene.run(5)
    assert scene.terms() == before and [one.said for one in scene.all] == [[]] * 3
    scene.world.registry.down()
    scene.run(1.5)
    scene.world.registry.up()
    scene.run(1)
    scene.world.kernel.complete(leader.election.resign(), scene.world.kernel.now + NANOSECONDS)
    scene.run(1)
    assert scene.terms() != before and len(scene.terms()) == 1


def test_who_comes_back_under_a_new_lease_changes_no_leader() -> None:
    """It looks at the registry again, and finds what it knew."""
    scene = Scene("a", "b")
    before = scene.terms()
    [other] = [one for one in scene.all if not one.term]
    assert other.registration.lease is not None
    scene.world.registry.expire(other.registration.lease)
    scene.run(5)
    assert other.registration.registrations == 2
    assert scene.terms() == before and [one.said for one in scene.all] == [[], []]


def test_an_election_that_fails_is_told() -> None:
    """Where leases are renewed, and only what is written is lost."""
    scene = Scene("a", "b")
    scene.delete_key()
    scene.world.registry.unsure(1000, "none")
    scene.run(30)
    for one in scene.all:
        assert one.logged and all(line.startswith("election: ") for line in one.logged)
        assert [line.split(": ")[1] for line in one.said] == ["the election failed"]
    scene.world.registry.unsure(0)
    scene.run(10)
    assert len(scene.terms()) == 1


def test_who_missed_an_election_stops_when_it_hears_of_it() -> None:
    """The registry has forgotten what the leader's watch had not seen yet."""
    scene = Scene("a")
    registry = scene.world.host("other").registry
    scene.world.registry.lag_watch(3600 * NANOSECONDS)
    taking = registry.transact([], [Delete(key=KEY)]), registry.transact([], [Put(key=KEY, value=b"other")])
    for change in taking:
        scene.world.kernel.complete(change, scene.world.kernel.now + NANOSECONDS)
    assert len(scene.terms()) == 1
    scene.world.registry.compact()
    scene.world.registry.drop_watches()
    scene.world.registry.lag_watch(0)
    scene.run(1)
    assert scene.terms() == []


def test_who_hears_of_a_later_term_than_the_registry_knows_looks_there_again() -> None:
    """The watch says nothing where the registry has come back with older data."""
    scene = Scene("a", "b")
    for one in scene.all:
        if not one.term:
            one.heard = 1000
    scene.run(5)
    (term,) = scene.terms()
    assert term > 1000


def test_who_does_not_lead_takes_nothing_along() -> None:
    scene = Scene("a", "b")
    before = scene.terms()
    [other] = [one for one in scene.all if not one.term]
    scene.world.kernel.complete(other.election.resign(), scene.world.kernel.now + NANOSECONDS)
    scene.run(1)
    assert scene.terms() == before


def test_who_has_lost_its_key_leads_in_a_new_term_only() -> None:
    scene = Scene("a")
    [leader] = scene.all
    scene.delete_key()
    scene.run(1)
    first, lost, again, *_ = [event for event in leader.events if not isinstance(event, InTouch)]
    assert isinstance(lost, Deposed) and first.term < again.term


def test_a_watch_that_says_nothing_is_found_out() -> None:
    """The key is read now and then, too."""
    scene = Scene("a", "b")
    [leader] = [one for one in scene.all if one.term]
    [other] = [one for one in scene.all if not one.term]
    scene.run(20)
    assert other.logged == [], "it was there"
    scene.world.registry.lag_watch(3600 * NANOSECONDS)
    scene.world.kernel.complete(leader.election.resign(), scene.world.kernel.now + NANOSECONDS)
    scene.run(16)
    assert scene.terms() == [other.term] != [0] and "missed 1 changes" in other.logged[0]


def test_each_renewal_says_for_how_long_it_leads() -> None:
    scene = Scene("a", "b")
    assert all(isinstance(one.events[0], InTouch) for one in scene.all)
    [leader] = [one for one in scene.all if one.term]
    scene.run(10)
    assert leader.events[-2:] == [
        InTouch(leader.registration.in_touch_until),
        Elected(leader.term, leader.registration.valid_until - LEASE_MARGIN_NS),
    ]


def test_who_resigns_while_the_registry_is_away_says_that_its_lease_has_to_end() -> None:
    scene = Scene("a")
    scene.world.registry.down()
    scene.world.kernel.complete(scene.all[0].election.resign(), scene.world.kernel.now + 60 * NANOSECONDS)
    assert f"{KEY} could not be deleted" in scene.all[0].logged[-1]


@pytest.mark.parametrize("value", [b"garbage", b"7 7", b"%d 0 0" % 2**63, b"9" * 5000 + b" 0 0"])
def test_a_count_that_is_none_changes_no_term(value: bytes) -> None:
    scene = Scene()
    writing = scene.world.host("other").registry.put(COUNT, value)
    scene.world.kernel.complete(writing, scene.world.kernel.now + NANOSECONDS)
    scene.all.append(Candidate(scene.world, "a"))
    scene.start(scene.all[0])
    (record,) = scene.world.registry.etcd._store.read(KEY.encode())
    assert scene.terms() == [record.create_revision]


def test_a_loss_is_dealt_with_once() -> None:
    """Also where the registry has lost what was written of an earlier loss, before anybody led."""
    scene = Scene(*"abcd")
    for one in scene.all:
        one.election.count = TermRecord(revision=10**6, raised=2000)
    scene.lose_data()
    scene.run(10)
    (term,) = scene.terms()
    assert term > 2000
    [said] = [line for one in scene.all for line in one.said]
    assert "has lost data" in said


def test_a_loss_is_noticed_where_the_registry_has_as_many_revisions_again() -> None:
    """Then the next term is a later one in any case, but a store must not trust the record of its copies."""
    scene = Scene()
    scene.all = [Candidate(scene.world, name) for name in "ab"]
    scene.world.registry.backup()
    for one in scene.all:
        scene.start(one)
    scene.lose_data()
    registry = scene.world.host("other").registry
    for _ in range(20):
        scene.world.kernel.complete(registry.put("/other", b""), scene.world.kernel.now + NANOSECONDS)
    scene.run(10)
    assert len(scene.terms()) == 1 and all(one.election.count.since > 20 for one in scene.all)


def test_who_was_elected_while_a_loss_was_dealt_with_keeps_its_key() -> None:
    scene = Scene("a", "b")
    [leader] = [one for one in scene.all if one.term]
    [other] = [one for one in scene.all if one is not leader]
    before = leader.election.seat._replace(created=leader.election.seat.created - 1)
    raising = other.election._raise_term(before, other.election.count, leader.term, before.created)
    scene.world.kernel.complete(raising, scene.world.kernel.now + NANOSECONDS)
    scene.run(1)
    assert leader.term == leader.election.seat.term and scene.terms() == [leader.term]
    assert not any(isinstance(event, Deposed) for event in leader.events[1:])


def test_after_a_loss_one_leads_in_a_term_above_all_that_were() -> None:
    """Within a lease and five seconds, whatever anybody has heard of."""
    scene = Scene("a", "b", "c")
    scene.all[2].heard = 1000
    scene.lose_data()
    scene.run(10)
    (term,) = scene.terms()
    assert term > 1000
    scene.all.append(Candidate(scene.world, "newcomer"))
    scene.start(scene.all[-1])
    assert [one.election.seat.term for one in scene.all] == [term] * 4, "who comes later learns the same"


def test_who_knows_nothing_and_was_elected_first_makes_room() -> None:
    """A newcomer leads the empty registry in a term that has been; the others have a new election."""
    scene = Scene("a", "b")
    (before,) = scene.terms()
    scene.lose_data()
    scene.all.append(Candidate(scene.world, "newcomer"))
    scene.start(scene.all[-1])
    scene.run(10)
    (term,) = scene.terms()
    assert term > before


def test_an_instance_that_counts_by_revisions_alone_does_not_lead_where_they_were_raised() -> None:
    """One of an earlier release takes the key, and would lead in a term that all refuse."""
    scene = Scene("a", "b")
    scene.all[0].heard = 1000
    scene.lose_data()
    scene.run(10)
    (before,) = scene.terms()
    registry = scene.world.host("earlier").registry
    key = Compare(key=KEY, target="version", operator=">", value=0)
    scene.world.kernel.complete(registry.transact([key], [Delete(key=KEY)]), scene.world.kernel.now + NANOSECONDS)
    scene.world.kernel.complete(
        registry.transact([], [Put(key=KEY, value=b"/palm/palm/instances/one/earlier")]),
        scene.world.kernel.now + NANOSECONDS,
    )
    scene.run(3)
    (term,) = scene.terms()
    assert term > before


def test_a_revision_that_comes_twice_does_not_hide_a_loss() -> None:
    """Who remembers how terms were counted at that revision, before the loss, does not write this over what others say
    of the loss since."""
    scene = Scene("witness")
    scene.all[0].heard = 1000
    scene.lose_data()
    scene.run(10)
    (before,) = scene.terms()
    known = scene.all[0].election.count
    scene.world.kernel.complete(scene.all[0].election.resign(), scene.world.kernel.now + NANOSECONDS)
    late = Candidate(scene.world, "late")
    late.election.count = TermRecord(revision=known.revision, lease=7)
    scene.start(late)
    scene.run(10)
    assert late.term > before and late.election.count.since >= known.since > 0

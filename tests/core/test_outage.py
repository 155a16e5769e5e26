"""A leader whose registry does not answer: when it goes on handing out work, and when it stops."""

from __future__ import annotations

import pytest

from palm.core.event import BatchReceived, ControlReceived, Deposed, Elected, InTouch
from palm.core.message import Leg, Pull, Status
from palm.core.parallel.worker import LEGACY_CREDIT
from palm.core.peers.terms import WAKE_UP_GRACE_NS, Outage
from palm.testing.harness import NS
from tests.core.butterfly_instance import LEADER, PLAIN, WORKER, Instanced
from tests.core.cast import batch_of

LEASE_S = 4.5
HALF_MS = 2_500


class Cut(Instanced):
    """A leader of term 5 with a worker; the registry answered it last at the start."""

    def __init__(self, *, worker: bool = True) -> None:
        super().__init__()
        self.elect(term=5, seconds=LEASE_S)
        if worker:
            self.hire()

    def live(self, seconds: float, *, in_touch: bool = False, silent: bool = False) -> None:
        """Time passes with renewals that have no answer, and a worker that hears of the registry, or does not."""
        for _ in range(round(2 * seconds)):
            self.advance(0.5)
            self.post(InTouch(0))
            if not silent:
                self.post(ControlReceived(WORKER, Pull(5, 2, 0, HALF_MS if in_touch else 0)))

    def hands_out(self, sequence: int) -> bool:
        self.forget()
        self.receive(sequence)
        return self.legs() == [(WORKER, Leg.TO_WORKER, 5, [sequence])]


def test_a_leader_hands_out_for_as_long_as_nobody_has_a_registry():
    """Its lease may have ended, but nobody can be elected."""
    node = Cut()
    node.live(25)
    assert node.hands_out(0)


def test_a_leader_that_alone_is_cut_off_stops_by_its_own_clock():
    """Its worker takes the registry for there: another one may be elected any moment."""
    node = Cut()
    node.live(4, in_touch=True)
    assert node.hands_out(0)
    node.live(0.5, in_touch=True)
    assert not node.hands_out(1) and node.answers() == [(1, Status.BUSY)]


def test_a_leader_that_others_have_outlived_does_not_lead_again_when_they_lose_the_registry_too():
    """They may have elected another one before that."""
    node = Cut()
    node.live(2.5, in_touch=True)
    node.live(10)
    assert not node.hands_out(0)


def test_a_leader_goes_on_for_a_moment_when_a_worker_hears_the_registry_again():
    """Its own renewal is on its way, and keeps it in office; without one it stops."""
    node = Cut()
    node.live(20)
    node.live(1.5, in_touch=True)
    assert node.hands_out(0)
    node.live(1, in_touch=True)
    assert not node.hands_out(1)


def test_a_leader_whose_lease_has_outlasted_the_outage_keeps_its_work():
    """What its worker had then is answered as if nothing had been."""
    node = Cut()
    node.receive(0)
    node.live(20)
    node.post(InTouch(node.now + 2 * NS), Elected(5, node.now + 4 * NS))
    node.live(3, in_touch=True)
    node.receive(0, header=PLAIN.on(Leg.FROM_WORKER, 5), peer=WORKER)
    assert node.answers() == [(0, Status.OK)]


@pytest.mark.parametrize("end", ["another leads", "the registry says so"])
def test_a_leader_stops_when_it_hears_of_its_end_whatever_workers_say(end: str):
    """A later term, from whomever, or the registry's own word."""
    node = Cut()
    node.live(20)
    if end == "another leads":
        node.sibling(LEADER, "leader", 9)
    else:
        node.post(Deposed())
    node.live(5)
    assert not node.hands_out(0)


def test_a_lone_leader_works_on_by_itself():
    """There is nobody who could lead in its place."""
    node = Cut(worker=False)
    node.live(25, silent=True)
    node.receive(0)
    assert node.invoked() == [0]


def test_a_worker_that_falls_silent_in_an_outage_loses_its_messages_after_the_time_of_a_lease():
    """No registry says that it is gone. Late, its answer is nobody's."""
    node = Cut()
    node.receive(0)
    node.live(4.5, silent=True)
    assert node.node.lead is not None and node.node.lead.role == "leader"
    node.live(12, silent=True)
    assert node.node.lead.role == "alone" and node.invoked() == [0]
    node.post(BatchReceived(WORKER, batch_of(0, header=PLAIN.on(Leg.FROM_WORKER, 5))))
    assert node.answers() == []


def test_who_slept_as_its_time_ended_stops_and_leads_again_once_it_knows_why():
    """At first it cannot tell whether another one was elected meanwhile; a second later it would have heard of that."""
    node = Cut()
    node.now += 10 * NS
    node.post(InTouch(0))
    assert not node.hands_out(0)
    node.live(1)
    assert node.hands_out(1)


@pytest.mark.parametrize(("late", "leads"), [(-1, True), (0, False)])
def test_a_leader_takes_a_second_without_a_look_for_sleep(late: int, leads: bool):
    """Before that it has only been busy."""
    node = Cut()
    node.live(20)
    node.now = node.node.leadership.until + WAKE_UP_GRACE_NS + late
    assert node.hands_out(0) == leads


def test_who_slept_and_is_deposed_does_not_lead_again():
    """The registry's word counts for more than a worker that has not heard of it."""
    node = Cut()
    node.now += 10 * NS
    node.post(InTouch(0), Deposed())
    node.live(5)
    assert not node.hands_out(0)


def test_who_slept_and_does_not_hear_its_worker_leads_no_more():
    """It may be the one that is cut off."""
    node = Cut()
    node.now += 10 * NS
    node.live(3, silent=True)
    assert not node.hands_out(0) and node.answers() == [(0, Status.BUSY)]


def test_who_slept_and_finds_the_registry_there_leads_no_more():
    """A worker has heard of it."""
    node = Cut()
    node.now += 10 * NS
    node.live(10, in_touch=True)
    node.live(10, silent=True)
    assert not node.hands_out(0)


def test_a_worker_tells_its_leader_for_how_long_it_takes_the_registry_for_there():
    """With each word: a leader that cannot ask the registry asks the others."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.post(InTouch(node.now + 2 * NS))
    node.advance(0.5)
    assert node.told(LEADER)[-1] == Pull(5, LEGACY_CREDIT, 0, 1_500)
    node.post(InTouch(0))
    node.advance(0.5)
    assert node.told(LEADER)[-1] == Pull(5, LEGACY_CREDIT, 0, 0)


def test_who_slept_leads_again_for_a_mate_that_follows_and_not_for_silence():
    """It wakes, and hears no registry: it may be the one that is cut off, and another one elected."""
    outage = Outage()
    outage.retire(5, now=0)
    outage.registry_unreachable = True
    assert outage.returns(60_000 * NS // 1_000, alone=False) == 0
    outage.on_pull(9, 0, 60_000 * NS // 1_000)
    assert outage.returns(60_000 * NS // 1_000, alone=False) == 0
    outage.on_pull(5, 0, 60_000 * NS // 1_000)
    assert outage.returns(60_000 * NS // 1_000, alone=False) == 5
    assert outage.returns(60_000 * NS // 1_000, alone=False) == 0, "once"


def test_who_slept_alone_leads_again():
    """Unless it was deposed."""
    outage = Outage()
    outage.registry_unreachable = True
    outage.retire(5, now=0)
    assert outage.returns(500 * NS // 1_000, alone=True) == 0, "what came meanwhile is still on its way"
    assert outage.returns(1_000 * NS // 1_000, alone=True) == 5
    outage.retire(0, now=0)
    assert outage.returns(60_000 * NS // 1_000, alone=True) == 0


def test_a_leader_goes_on_where_nobody_takes_the_registry_for_there_or_only_since_a_moment():
    """To the end of each of these times, and no longer."""
    outage = Outage()
    outage.registry_unreachable = True
    outage.on_pull(5, 3 * NS, now=0)
    assert [outage.holds(at) for at in (2 * NS - 1, 2 * NS, 3 * NS - 1, 3 * NS)] == [True, False, False, True]
    outage.on_pull(5, NS, now=3 * NS)
    assert outage.holds(3 * NS), "it is another moment"

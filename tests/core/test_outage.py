"""When a leader keeps distributing work during a registry outage, and when it stops."""

from __future__ import annotations

import pytest

from palm.core.event import BatchReceived, ControlReceived, Deposed, Elected, RegistryReachable
from palm.core.message import Direction, Pull, Status
from palm.core.parallel.worker import MAX_CREDIT
from palm.core.peers.terms import WAKE_UP_GRACE_NS, Outage
from palm.testing.harness import NS
from tests.core.butterfly_instance import LEADER, PLAIN, WORKER, ButterflyHarness
from tests.core.nodes import batch_of

LEASE_S = 4.5
HALF_MS = 2_500


class Cut(ButterflyHarness):
    """A leader of term 5 with one worker. The registry last answered it at the start."""

    def __init__(self, *, worker: bool = True) -> None:
        super().__init__()
        self.elect(term=5, seconds=LEASE_S)
        if worker:
            self.add_worker()

    def live(self, seconds: float, *, in_touch: bool = False, silent: bool = False) -> None:
        """Advance time with failing lease renewals. `in_touch` says whether the worker reaches the registry."""
        for _ in range(round(2 * seconds)):
            self.advance(0.5)
            self.post(RegistryReachable(0))
            if not silent:
                self.post(ControlReceived(WORKER, Pull(5, 2, 0, HALF_MS if in_touch else 0)))

    def hands_out(self, sequence: int) -> bool:
        self.forget()
        self.receive(sequence)
        return self.leader_worker_batches() == [(WORKER, Direction.TO_WORKER, 5, [sequence])]


def test_leader_continues_while_no_instance_reaches_the_registry():
    """Its lease may have expired, but no other leader can be elected."""
    node = Cut()
    node.live(25)
    assert node.hands_out(0)


def test_leader_that_alone_is_cut_off_stops_by_its_own_clock():
    """Its worker reaches the registry, so another leader may be elected."""
    node = Cut()
    node.live(4, in_touch=True)
    assert node.hands_out(0)
    node.live(0.5, in_touch=True)
    assert not node.hands_out(1) and node.answers() == [(1, Status.BUSY)]


def test_expired_leader_does_not_resume_when_the_others_lose_the_registry_too():
    """They may have elected another leader before that."""
    node = Cut()
    node.live(2.5, in_touch=True)
    node.live(10)
    assert not node.hands_out(0)


def test_leader_gets_a_grace_period_when_a_worker_reaches_the_registry_again():
    """It stops unless its own renewal succeeds in that time."""
    node = Cut()
    node.live(20)
    node.live(1.5, in_touch=True)
    assert node.hands_out(0)
    node.live(1, in_touch=True)
    assert not node.hands_out(1)


def test_leader_whose_lease_outlasts_the_outage_keeps_its_work():
    node = Cut()
    node.receive(0)
    node.live(20)
    node.post(RegistryReachable(node.now + 2 * NS), Elected(5, node.now + 4 * NS))
    node.live(3, in_touch=True)
    node.receive(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), peer=WORKER)
    assert node.answers() == [(0, Status.OK)]


@pytest.mark.parametrize("end", ["another leads", "the registry says so"])
def test_leader_stops_when_it_is_deposed_whatever_its_workers_report(end: str):
    """A later term or the registry itself can depose it."""
    node = Cut()
    node.live(20)
    if end == "another leads":
        node.sibling(LEADER, "leader", 9)
    else:
        node.post(Deposed())
    node.live(5)
    assert not node.hands_out(0)


def test_lone_leader_keeps_working():
    """No other instance could replace it."""
    node = Cut(worker=False)
    node.live(25, silent=True)
    node.receive(0)
    assert node.invoked() == [0]


def test_silent_worker_is_lost_after_a_lease_during_an_outage():
    """Its late answer is ignored."""
    node = Cut()
    node.receive(0)
    node.live(4.5, silent=True)
    assert node.node.leader_state is not None and node.node.leader_state.role == "leader"
    node.live(12, silent=True)
    assert node.node.leader_state.role == "alone" and node.invoked() == [0]
    node.post(BatchReceived(WORKER, batch_of(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5))))
    assert node.answers() == []


def test_paused_leader_stops_and_resumes_once_it_has_caught_up():
    """After a second it would know if another leader had been elected."""
    node = Cut()
    node.now += 10 * NS
    node.post(RegistryReachable(0))
    assert not node.hands_out(0)
    node.live(1)
    assert node.hands_out(1)


@pytest.mark.parametrize(("late", "leads"), [(-1, True), (0, False)])
def test_gap_of_a_second_counts_as_a_pause(late: int, leads: bool):
    """A shorter gap only means that the leader was busy."""
    node = Cut()
    node.live(20)
    node.now = node.node.leadership.until + WAKE_UP_GRACE_NS + late
    assert node.hands_out(0) == leads


def test_paused_leader_that_is_deposed_does_not_resume():
    """The registry overrides a worker that has not heard yet."""
    node = Cut()
    node.now += 10 * NS
    node.post(RegistryReachable(0), Deposed())
    node.live(5)
    assert not node.hands_out(0)


def test_paused_leader_does_not_resume_if_its_worker_is_silent():
    """It may be the one that is cut off."""
    node = Cut()
    node.now += 10 * NS
    node.live(3, silent=True)
    assert not node.hands_out(0) and node.answers() == [(0, Status.BUSY)]


def test_paused_leader_does_not_resume_if_a_worker_reaches_the_registry():
    node = Cut()
    node.now += 10 * NS
    node.live(10, in_touch=True)
    node.live(10, silent=True)
    assert not node.hands_out(0)


def test_worker_reports_how_long_the_registry_counts_as_reachable():
    """Every `Pull` carries this."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.post(RegistryReachable(node.now + 2 * NS))
    node.advance(0.5)
    assert node.controls_sent_to(LEADER)[-1] == Pull(5, MAX_CREDIT, 0, 1_500)
    node.post(RegistryReachable(0))
    node.advance(0.5)
    assert node.controls_sent_to(LEADER)[-1] == Pull(5, MAX_CREDIT, 0, 0)


def test_paused_leader_resumes_only_if_a_worker_still_follows_it():
    """Silence could mean that another leader has been elected."""
    outage = Outage()
    outage.on_stepped_down(5, now=0)
    outage.registry_unreachable = True
    assert outage.term_to_resume(60_000 * NS // 1_000, alone=False) == 0
    outage.on_pull(9, 0, 60_000 * NS // 1_000)
    assert outage.term_to_resume(60_000 * NS // 1_000, alone=False) == 0
    outage.on_pull(5, 0, 60_000 * NS // 1_000)
    assert outage.term_to_resume(60_000 * NS // 1_000, alone=False) == 5
    assert outage.term_to_resume(60_000 * NS // 1_000, alone=False) == 0, "once"


def test_paused_lone_leader_resumes():
    """It does not if it was deposed."""
    outage = Outage()
    outage.registry_unreachable = True
    outage.on_stepped_down(5, now=0)
    assert outage.term_to_resume(500 * NS // 1_000, alone=True) == 0, "what came meanwhile is still on its way"
    assert outage.term_to_resume(1_000 * NS // 1_000, alone=True) == 5
    outage.on_stepped_down(0, now=0)
    assert outage.term_to_resume(60_000 * NS // 1_000, alone=True) == 0


def test_outage_holds_until_the_grace_period_ends():
    outage = Outage()
    outage.registry_unreachable = True
    outage.on_pull(5, 3 * NS, now=0)
    assert [outage.is_ongoing(at) for at in (2 * NS - 1, 2 * NS, 3 * NS - 1, 3 * NS)] == [True, False, False, True]
    outage.on_pull(5, NS, now=3 * NS)
    assert outage.is_ongoing(3 * NS), "it is another moment"

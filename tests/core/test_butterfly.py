"""The node of a butterfly's instance, by hand: who may act, whose word is taken, and what becomes of the work."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.delivery.parts import FanOut, Part
from palm.core.effect import Dial, Drained, HangUp, Invoke, PublishRole, Send, StepAside
from palm.core.event import (
    BatchReceived,
    Bounced,
    ControlReceived,
    Deposed,
    DrainAsked,
    Finished,
    InstanceDown,
    InstanceUp,
    InTouch,
    LinkClosed,
    Tick,
    Unable,
)
from palm.core.kinds import Policy
from palm.core.message import (
    Cancel,
    Death,
    Has,
    Header,
    Hello,
    JobId,
    Leg,
    LostMessages,
    Over,
    Peer,
    Ping,
    Pong,
    Pull,
    Split,
    Status,
    WhoHas,
)
from palm.core.parallel.worker import LEGACY_CONCURRENT_CREDIT, LEGACY_CREDIT
from palm.core.peers.terms import StepDownPolicy
from palm.core.route import parse_route
from palm.testing.harness import NS, finished
from tests.core.butterfly_instance import LEADER, ME, PLAIN, WORKER, Instanced
from tests.core.cast import CLIENT, FIRST, JOB, OTHER_CLIENT, batch_of, instance_of, latest_ping, peer_of, upper


def test_who_does_not_lead_takes_nothing_from_clients():
    """It says BUSY: who leads will be known soon."""
    node = Instanced()
    node.receive(0, 1)
    assert node.answers() == [(0, Status.BUSY), (1, Status.BUSY)]
    assert node.invoked() == [] and node.node.server.counters.turned_away == 2


def test_a_leader_that_is_alone_works_itself():
    """And says in the registry what it is. Messages that came together may end one after another."""
    node = Instanced()
    node.elect(term=5)
    node.receive(0, 1)
    [invoke] = node.of(Invoke)
    node.post(*(finished(invoke, upper, [sequence]) for sequence in (0, 1)))
    assert node.of(PublishRole) == [PublishRole("alone", 5)]
    assert node.answers() == [(0, Status.OK), (1, Status.OK)]


@pytest.mark.parametrize("drains", [False, True])
def test_what_a_lone_leader_did_not_begin_may_be_asked_for_again(drains: bool):
    """Nobody waited for it, as its client was away. One that leaves is not the one to ask."""
    node = Instanced()
    node.elect(term=5)
    node.receive(0, 1)
    (invoke,) = node.of(Invoke)
    node.post(*[DrainAsked()] * drains, Finished(invoke.ticket, [0, 1], [b"", b"x"], [Status.CANCELLED, Status.OK]))
    assert set(node.answers()) == {(0, Status.AWAY if drains else Status.BUSY), (1, Status.OK)}
    node.forget()
    node.receive(0)
    assert node.invoked() == ([] if drains else [0])


def test_a_leader_with_a_worker_hands_out_what_it_asks_for_and_runs_nothing():
    """Under its term; the worker's answer goes to the client."""
    node = Instanced()
    node.elect(term=5)
    node.hire(credit=2)
    node.receive(0, 1, 2)
    assert node.legs() == [(WORKER, Leg.TO_WORKER, 5, [0, 1])]
    assert node.invoked() == []
    node.receive(0, header=PLAIN.on(Leg.FROM_WORKER, 5), peer=WORKER)
    assert node.answers() == [(0, Status.OK)]
    assert node.legs()[1:] == [(WORKER, Leg.TO_WORKER, 5, [2])]


def test_a_leader_says_of_nothing_that_a_worker_has_that_it_has_it():
    """It may be lost on the way there; the client asks the worker, too."""
    node = Instanced()
    node.elect(term=5)
    node.hire(credit=2)
    node.receive(0, 1, 2)
    node.post(ControlReceived(CLIENT, WhoHas(7, 1, (0, 1, 2))))
    assert node.told(CLIENT)[-1] == Has(7, 1, (2,))


def test_who_has_a_message_that_is_given_up_hears_of_it():
    """Its leader gives it to nobody else; one that is queued goes nowhere."""
    node = Instanced()
    node.elect(term=5)
    node.hire(credit=1)
    node.receive(0, 1)
    node.post(ControlReceived(CLIENT, Cancel(JOB, (0, 1))))
    assert node.told(WORKER)[-1] == Cancel(JOB, (0, 1))
    node.receive(0, header=PLAIN.on(Leg.FROM_WORKER, 5), peer=WORKER)
    assert node.legs() == [(WORKER, Leg.TO_WORKER, 5, [0])] and node.answers() == []


def test_what_waits_for_a_client_that_is_away_is_given_to_nobody():
    """It sends that again, should it come back."""
    node = Instanced()
    node.elect(term=5)
    node.hire(credit=1)
    node.receive(0, 1)
    node.post(LinkClosed(CLIENT))
    node.advance(1)
    node.advance(1)
    node.receive(0, header=PLAIN.on(Leg.FROM_WORKER, 5), peer=WORKER)
    assert node.legs() == [(WORKER, Leg.TO_WORKER, 5, [0])]
    node.post(ControlReceived(CLIENT, Hello(1, ME, "palm", "x")))
    assert node.answers() == [(1, Status.BUSY), (0, Status.OK)], "what a worker had is answered all the same"


def test_a_worker_that_says_anything_is_not_silent():
    """What it wants may not have come."""
    for heartbeat in (False, True):
        node = Instanced()
        node.elect(term=5)
        node.hire()
        for number in range(1, 9):
            node.advance(0.5)
            if heartbeat:
                node.post(ControlReceived(WORKER, Ping(number)))
            else:
                node.receive(0, header=PLAIN.on(Leg.FROM_WORKER, 5), peer=WORKER)
        node.receive(0)
        assert node.legs() == [(WORKER, Leg.TO_WORKER, 5, [0])]


@pytest.mark.parametrize("scatter", [None, Policy()])
def test_a_leader_hears_from_a_client_who_died_with_a_message_before(scatter: Policy | None):
    """The third death is the last, also where the leader knows of one only."""
    node = Instanced(scatter)
    node.elect(term=5)
    node.hire()
    node.receive(0)
    again = batch_of(0, attempts=[3])
    again.deaths = tuple(Death("one", peer_of("one", index)) for index in (7, 8))
    node.post(BatchReceived(CLIENT, again), InstanceDown("one", WORKER, died=True))
    assert node.answers() == [(0, Status.DEAD_LETTERED)]


def test_a_message_takes_what_is_left_of_its_time_to_its_worker():
    """It has waited for that one."""
    node = Instanced()
    node.elect(term=5)
    node.hire(credit=1)
    node.post(BatchReceived(CLIENT, batch_of(0, 1, remaining=5 * NS)))
    node.advance(1)
    node.receive(0, header=PLAIN.on(Leg.FROM_WORKER, 5), peer=WORKER)
    assert [send.batch.remaining for send in node.of(Send) if send.peer == WORKER] == [5 * NS, 4 * NS]


def test_a_leader_answers_itself_what_is_built_in():
    """It is the leader that is asked, and its workers may be busy; nothing of its credit is used up."""
    node = Instanced()
    node.elect(term=5)
    node.hire(credit=1)
    node.receive(0)
    node.forget()
    node.receive(0, header=Header(JOB._replace(number=7), parse_route("one._stats"), 0))
    assert node.legs() == [] and node.invoked() == [0]
    node.run()
    assert node.answers() == [(0, Status.OK)]
    node.receive(0, header=PLAIN.on(Leg.FROM_WORKER, 5), peer=WORKER)
    node.post(DrainAsked())
    assert node.of(Drained), "nothing runs here any more"


def test_an_answer_of_another_term_or_of_nobody_s_message_is_dropped():
    """Counted as stale."""
    node = Instanced()
    node.elect(term=5)
    node.hire()
    node.receive(0)
    node.receive(0, header=PLAIN.on(Leg.FROM_WORKER, 4), peer=WORKER)
    node.receive(7, header=PLAIN.on(Leg.FROM_WORKER, 5), peer=WORKER)
    node.receive(0, header=PLAIN.on(Leg.FROM_WORKER, 5), peer=LEADER)
    assert node.answers() == []
    assert node.node.server.counters.stale == 3


def test_a_leader_whose_time_is_over_does_nothing_more():
    """Whatever it hears first when it wakes: an answer is not passed on, and nothing is handed out."""
    node = Instanced()
    node.elect(term=5, seconds=3)
    node.hire(credit=1)
    node.receive(0, 1)
    node.forget()
    node.now += 3 * NS
    node.receive(0, header=PLAIN.on(Leg.FROM_WORKER, 5), peer=WORKER)
    assert (node.legs(), node.of(PublishRole)) == ([], [PublishRole("worker", 0)])
    assert node.answers() == [(1, Status.BUSY)], "what nobody had is given back, and no more"


def test_a_leader_s_tick_comes_when_its_time_is_over():
    """It need not be woken by anything else."""
    node = Instanced()
    node.elect(term=5, seconds=3)
    node.advance(3.5)
    assert node.of(PublishRole) == [PublishRole("alone", 5), PublishRole("worker", 0)]


def test_what_a_lone_leader_runs_when_its_time_is_over_comes_to_nothing():
    """Its client has asked the next leader for it."""
    node = Instanced()
    node.elect()
    node.receive(0)
    node.post(Deposed())
    node.run()
    assert node.answers() == []


def test_a_renewed_lease_lengthens_the_time():
    """The term stays."""
    node = Instanced()
    node.elect(term=5, seconds=3)
    node.advance(2)
    node.elect(term=5, seconds=3)
    node.advance(2)
    assert node.of(PublishRole) == [PublishRole("alone", 5)]


def test_a_leader_that_hears_of_a_later_one_steps_down_and_works_for_it():
    """As it does when the registry says that its key is gone."""
    node = Instanced()
    node.elect(term=5)
    sibling = node.sibling(LEADER, "leader", 9)
    assert Dial(LEADER, sibling.address) in node.effects
    assert node.told(LEADER)[-1] == Pull(9, LEGACY_CREDIT)
    other = Instanced()
    other.elect(term=5)
    other.post(Deposed())
    assert other.of(PublishRole)[-1] == PublishRole("worker", 0)


def test_an_instance_that_leaves_does_not_begin_to_lead():
    """It would leave with what it took."""
    node = Instanced()
    node.post(DrainAsked())
    node.elect()
    node.receive(0)
    assert node.of(PublishRole) == [] and node.answers() == [(0, Status.AWAY)]


@pytest.mark.parametrize("once", [False, True])
def test_a_leader_that_hands_over_says_so_of_what_its_workers_run(once: bool):
    """The next leader asks them. What must not run twice is not asked for again."""
    node = Instanced()
    node.elect()
    node.hire()
    node.receive(0, header=Header(JOB, FIRST, 0, at_most_once=once))
    node.post(DrainAsked(), Deposed())
    assert node.answers() == ([] if once else [(0, Status.AWAY)])


def test_nobody_works_for_a_worker_or_for_an_earlier_leader():
    """When the latest leader is gone, the next one is awaited."""
    node = Instanced()
    node.sibling(WORKER)
    assert node.told(WORKER) == []
    node.sibling(WORKER, "leader", 9)
    node.sibling(LEADER, "leader", 5)
    node.post(InstanceDown("one", WORKER))
    assert node.told(LEADER) == []


def test_a_worker_that_can_run_nothing_says_so():
    """Its leader gives its messages to others."""
    node = Instanced(concurrent=True)
    node.sibling(LEADER, "leader", 5)
    for why in ("ended with 1", ""):
        node.post(Unable(frozenset({"f"} if why else ()), why))
    assert node.told(LEADER)[1:] == [
        Pull(5, LEGACY_CONCURRENT_CREDIT),
        Pull(5, 0, unable=True),
        Pull(5, LEGACY_CONCURRENT_CREDIT),
    ]


def test_a_worker_says_that_it_does_not_hear_its_leader():
    """In the registry, which the leader may reach when it reaches nobody else; and that it hears it again."""
    node = Instanced()
    node.sibling(LEADER, "leader", 9)
    node.advance(2.5)
    node.post(ControlReceived(LEADER, Pong(1)))
    assert node.of(PublishRole) == [PublishRole("worker", 0, silent_leader=LEADER), PublishRole("worker", 0)]


def test_who_follows_a_silent_leader_does_not_wait_for_it_to_work():
    """Of two instances the one that is heard works alone at once."""
    node = Instanced()
    node.sibling(LEADER, "leader", 9)
    node.advance(2.5)
    node.sibling(LEADER)
    node.elect(term=11)
    node.receive(0)
    assert node.invoked() == [0]


class Doubted(Instanced):
    """A leader whose instances complain that they do not hear it."""

    def __init__(self, *complaining: Peer) -> None:
        super().__init__()
        self.elect()
        for peer in (LEADER, WORKER):
            self.complain(peer, peer in complaining)

    def complain(self, peer: Peer, complains: bool = True) -> None:
        sibling = replace(instance_of("one", (ME, LEADER, WORKER).index(peer)), role="worker")
        self.post(InstanceUp(replace(sibling, silent_leader=ME if complains else "")))

    def live(self, seconds: float) -> bool:
        """Time passes, with a client that is heard; whether it steps aside."""
        for number in range(round(2 * seconds)):
            self.post(ControlReceived(CLIENT, Ping(number + 1)))
            self.advance(0.5)
        return bool(self.of(StepAside))


def test_a_leader_that_most_do_not_hear_steps_aside():
    """One who does not may be to blame itself; two of three are not."""
    assert Doubted(LEADER, WORKER).live(1.5)
    assert not Doubted(WORKER).live(10)


def test_a_leader_steps_aside_as_soon_as_the_others_have_complained_for_a_second():
    """Not at the heartbeat after that: callers wait meanwhile."""
    policy = StepDownPolicy()
    assert not any(policy.should_step_down(unheard, at) for unheard, at in ((False, 1), (True, NS // 2), (True, NS)))
    assert policy.due == NS + 1
    assert policy.should_step_down(True, policy.due)


def test_a_worker_says_that_a_caller_does_not_hear_its_leader():
    """For as long as the caller says so."""
    node = Instanced()
    node.sibling(LEADER, "leader", 9)
    node.post(ControlReceived(CLIENT, Ping(1, unheard=LEADER)), ControlReceived(CLIENT, Ping(2)))
    assert node.of(PublishRole) == [
        PublishRole("worker", 0, leader_unreachable_by_client=LEADER),
        PublishRole("worker", 0),
    ]


def test_a_leader_that_a_caller_does_not_hear_steps_aside_where_most_others_hear_that_one():
    """Also of two instances, though another client is heard."""
    node = Doubted()
    for peer, missed in ((LEADER, ME), (WORKER, "")):
        node.post(
            InstanceUp(
                replace(instance_of("one", (ME, LEADER, WORKER).index(peer)), leader_unreachable_by_client=missed)
            )
        )
    assert not node.live(10)
    node.post(InstanceDown("one", WORKER))
    assert node.live(1.5)


def test_of_two_instances_the_one_whom_clients_reach_leads():
    """Its only worker does not hear it; but who is heard by a client leads on."""
    node = Doubted(WORKER)
    node.post(InstanceDown("one", LEADER))
    assert not node.live(10)
    node.advance(3)
    assert node.of(StepAside)


def test_a_leader_that_slept_waits_for_what_came_meanwhile():
    """They complain of its sleep, and take it back when it wakes."""
    node = Doubted()
    node.now += 4 * NS
    node.complain(LEADER)
    node.complain(WORKER)
    assert not node.live(0.5)
    node.complain(LEADER, False)
    assert not node.live(3)


def test_a_leader_that_slept_without_a_registry_looks_around_first():
    """Awake it goes on leading for as long as that is away; while it slept another may have been elected."""
    node = Instanced()
    node.elect(term=5, seconds=5)
    node.post(InTouch(0))
    node.advance(20)
    assert node.of(PublishRole) == [PublishRole("alone", 5)]
    node.oversleep(3)
    assert node.of(PublishRole)[-1] == PublishRole("worker", 0)
    node.advance(1)
    node.post(InTouch(0))
    assert node.of(PublishRole)[-1] == PublishRole("alone", 5)


def test_a_worker_runs_what_its_leader_hands_it_and_answers_to_it():
    """Each message once, under the leader's term."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    leg = PLAIN.on(Leg.TO_WORKER, 5)
    node.receive(0, 1, header=leg, peer=LEADER)
    node.receive(0, header=leg, peer=LEADER)
    assert node.invoked() == [0, 1]
    node.run()
    assert node.legs() == [(LEADER, Leg.FROM_WORKER, 5, [0, 1])]
    node.post(*(Bounced(LEADER, send.batch, "unreachable") for send in node.of(Send)))
    node.forget()
    node.receive(0, header=leg, peer=LEADER)
    assert node.legs() == [(LEADER, Leg.FROM_WORKER, 5, [0])], "what did not reach the leader is there when it asks"


def test_a_worker_does_not_run_what_is_over_or_another_servers():
    """Its leader has not heard of that yet."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=Header(JOB, parse_route("two.f"), 0).on(Leg.TO_WORKER, 5), peer=LEADER)
    node.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    node.receive(0, header=PLAIN.on(Leg.TO_WORKER, 5), peer=LEADER)
    assert node.invoked() == [] and node.node.counters.stale == 2


def test_a_worker_says_nothing_of_what_it_has_not_begun_of_a_job_that_is_over():
    """Its leader hears of the end, too."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=PLAIN.on(Leg.TO_WORKER, 5), peer=LEADER)
    [invoke] = node.of(Invoke)
    node.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    node.post(Finished(invoke.ticket, [0], [b""], [Status.CANCELLED]))
    assert node.legs() == []


def test_a_worker_keeps_what_it_runs_for_a_client_that_only_its_leader_hears():
    """And forgets the client some time after that."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    leg = Header(JobId(OTHER_CLIENT, 7, 1), FIRST, 0).on(Leg.TO_WORKER, 5)
    node.receive(0, header=leg, peer=LEADER)
    node.advance(100)
    node.run()
    assert node.legs() == [(LEADER, Leg.FROM_WORKER, 5, [0])] and node.node.held() != []
    node.advance(15)
    node.receive(0, header=leg, peer=LEADER)
    node.advance(15)
    assert node.node.held() != [] and node.invoked() == [0], "its leader still asks for it"
    node.advance(60)
    assert node.node.held() == []


def test_what_two_leaders_asked_for_is_answered_to_the_later_one():
    """It runs once, and the earlier one's word does not count any more."""
    node = Instanced()
    for term in (5, 6):
        node.sibling(LEADER, "leader", term)
        node.receive(0, header=PLAIN.on(Leg.TO_WORKER, term), peer=LEADER)
    node.run()
    assert node.legs() == [(LEADER, Leg.FROM_WORKER, 6, [0])]


def test_worker_tells_its_leader_the_round_trip_time():
    """The leader does not ping its workers, and needs the time to size their windows."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.advance(0.7)
    node.post(ControlReceived(LEADER, Pong(latest_ping(node, LEADER))))
    node.advance(0.3)
    assert [word for word in node.told(LEADER) if isinstance(word, Pull)][-1].trip_us == 200_000


def test_answers_wait_for_others_while_there_is_other_work():
    """A frame for each would cost more than a short function does; but no longer than a moment."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, 1, 2, header=PLAIN.on(Leg.TO_WORKER, 5), peer=LEADER)
    [invoke] = node.of(Invoke)
    node.post(finished(invoke, upper, [0]))
    node.advance(0.014)
    assert node.legs() == []
    node.advance(0.001)
    assert node.legs() == [(LEADER, Leg.FROM_WORKER, 5, [0])]


def test_answers_outlast_news_of_their_leader_and_not_the_leader():
    """It may listen elsewhere by now; once it is gone, the next one asks."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, 1, 2, 3, header=PLAIN.on(Leg.TO_WORKER, 5), peer=LEADER)
    [invoke] = node.of(Invoke)
    for sequence, sent in ((0, [(LEADER, Leg.FROM_WORKER, 5, [0])]), (1, [])):
        node.forget()
        node.post(finished(invoke, upper, [sequence]))
        if sent:
            node.sibling(LEADER, "leader", 5)
        else:
            node.post(InstanceDown("one", LEADER))
        node.advance(0.02)
        assert node.legs() == sent
    node.post(finished(invoke, upper, [2]))
    node.advance(0.02)
    assert node.legs() == []


def test_a_worker_hangs_up_on_the_leader_before():
    """Not where the same one leads again."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.sibling(LEADER, "leader", 6)
    assert node.of(HangUp) == []
    node.sibling(WORKER, "leader", 7)
    assert node.of(HangUp) == [HangUp(LEADER)]


def test_who_turned_away_a_message_that_must_not_run_twice_runs_no_late_copy_once_it_leads():
    """The client has sent it to another instance since."""
    node, once = Instanced(), Header(JOB, FIRST, 0, at_most_once=True)
    node.receive(0, header=once)
    node.elect()
    node.receive(0, header=once)
    assert node.invoked() == []
    node.post(BatchReceived(CLIENT, batch_of(0, header=once, attempts=[2])))
    assert node.invoked() == [0]


def test_a_worker_that_leaves_asks_for_nothing_more():
    """At once, and finishes what it has."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=PLAIN.on(Leg.TO_WORKER, 5), peer=LEADER)
    node.post(DrainAsked())
    assert node.told(LEADER)[-1] == Pull(5, 0, 1, 0) and node.of(Drained) == []
    node.run()
    assert node.legs() == [(LEADER, Leg.FROM_WORKER, 5, [0])] and node.of(Drained) == [Drained()]


def test_a_worker_says_what_it_wants_with_each_beat_and_no_more():
    """However often something else looks at the clock."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.forget()
    for _ in range(20):
        node.advance(0.1)
        node.post(Tick())
    assert sum(isinstance(word, Pull) for word in node.told(LEADER)) == 4


def test_a_worker_refuses_an_older_term_and_strangers():
    """A leader that does not know that it is none is told nothing, and obeyed in nothing."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=PLAIN.on(Leg.TO_WORKER, 4), peer=LEADER)
    node.receive(0, header=PLAIN.on(Leg.TO_WORKER, 6), peer=WORKER)
    assert node.invoked() == []
    assert node.node.server.counters.stale == 2


def test_a_worker_answers_the_next_leader_from_memory():
    """What it has run under one leader it does not run for another one."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=PLAIN.on(Leg.TO_WORKER, 5), peer=LEADER)
    node.run()
    node.post(InstanceDown("one", LEADER))
    node.sibling(WORKER, "leader", 9)
    node.forget()
    node.receive(0, header=PLAIN.on(Leg.TO_WORKER, 9), peer=WORKER)
    assert node.invoked() == []
    assert node.legs() == [(WORKER, Leg.FROM_WORKER, 9, [0])]


def test_a_worker_that_is_elected_answers_clients_from_memory():
    """One memory for both roles."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=PLAIN.on(Leg.TO_WORKER, 5), peer=LEADER)
    node.run()
    node.post(InstanceDown("one", LEADER))
    node.forget()
    node.advance(1)
    assert node.told(LEADER) == [], "who is gone is asked for no more"
    node.elect(term=9)
    node.forget()
    node.receive(0)
    assert node.invoked() == []
    assert node.answers() == [(0, Status.OK)]


def test_what_a_lost_worker_had_is_run_by_the_leader_when_there_is_nobody_else():
    """After a while only: it may be what killed the worker."""
    node = Instanced()
    node.elect(term=5)
    node.hire(credit=1)
    node.receive(0)
    node.advance(2)
    node.post(InstanceDown("one", WORKER))
    assert node.told(CLIENT)[-1] == LostMessages(7, 1, "one", WORKER, (0,), True, kept=True), "for the next leader"
    node.advance(9)
    assert node.invoked() == []
    node.advance(2)
    assert node.invoked() == [0]


@pytest.mark.parametrize("known", ["before", "after"])
def test_a_leader_waits_for_a_worker_that_is_registered(known: str):
    """Before the election or since: what kills who runs it should not kill one leader after another. Not for ever."""
    node = Instanced()
    if known == "before":
        node.sibling(WORKER)
    node.elect(term=5)
    if known == "after":
        node.sibling(WORKER)
    node.receive(0)
    node.advance(2)
    assert node.invoked() == []
    node.advance(2)
    assert node.invoked() == [0]


def test_a_leader_waits_for_a_worker_once():
    """News of one that asks for nothing is no other worker."""
    node = Instanced()
    node.elect()
    node.sibling(WORKER)
    node.receive(0)
    node.advance(2)
    node.sibling(WORKER)
    assert node.invoked() == []
    node.advance(1.5)
    assert node.invoked() == [0]


def test_a_worker_that_was_heard_a_moment_ago_has_lost_its_lease_and_not_its_life():
    """Nothing speaks against what it had."""
    node = Instanced()
    node.advance(10)
    node.elect(term=5)
    node.hire(credit=1)
    node.receive(0)
    node.post(InstanceDown("one", WORKER))
    assert node.invoked() == [0]


def test_a_message_asked_for_again_goes_to_its_worker_again():
    """It, or the answer, may have been lost on the way; the worker's memory knows."""
    node = Instanced()
    node.elect(term=5)
    node.hire()
    node.receive(0)
    node.forget()
    node.receive(0)
    assert node.legs() == [], "not at once: it may only have come twice"
    for _ in range(10):
        node.advance(0.5)
        node.post(ControlReceived(WORKER, Pull(5, 2)))
    node.receive(0)
    assert node.legs() == [(WORKER, Leg.TO_WORKER, 5, [0])]


def test_a_second_copy_that_cannot_leave_says_nothing_of_the_first():
    """That may have ended its worker, and counts as a death once the worker is lost; nobody else has it before."""
    node = Instanced()
    node.elect(term=5)
    node.hire(credit=1)
    node.receive(0)
    node.advance(3)
    node.receive(0)
    again = node.of(Send)[-1]
    node.forget()
    node.post(Bounced(again.peer, again.batch, "unreachable"), InstanceDown("one", WORKER))
    node.advance(9)
    assert node.invoked() == [], "a leader that is left alone does not run at once what killed the last worker"
    node.advance(2)
    assert node.invoked() == [0]


def test_what_must_not_run_twice_and_could_not_leave_goes_to_another_however_late_that_is_known():
    """It is never sent a second time, so it was the first copy that came back."""
    node = Instanced()
    node.elect(term=5)
    node.hire(credit=1)
    node.receive(0, header=Header(JOB, FIRST, 0, at_most_once=True))
    (first,) = node.of(Send)
    node.now += 3 * NS
    node.post(Bounced(first.peer, first.batch, "unreachable"), InstanceDown("one", WORKER))
    assert node.invoked() == [0]


def test_work_of_an_earlier_term_comes_to_nothing():
    """A leader that was alone, stepped down and leads again does not answer for what it ran before."""
    node = Instanced()
    node.elect(term=5)
    node.receive(0)
    (invoke,) = node.of(Invoke)
    node.post(Deposed())
    node.elect(term=9)
    node.forget()
    node.post(Finished(invoke.ticket, [0], [b"late"], None))
    assert node.answers() == []
    node.receive(0)
    assert node.invoked() == [0]


def test_what_ran_before_a_pause_is_no_answer_to_what_was_asked_after_it():
    """A lone leader may lead again in the same term; what still runs then is another job's message."""
    node = Instanced()
    node.elect(term=5, seconds=3)
    node.receive(0)
    (before,) = node.of(Invoke)
    node.advance(4)
    node.elect(term=5)
    node.receive(0, header=Header(JOB._replace(number=7), FIRST, 0))
    node.forget()
    node.post(Finished(before.ticket, [0], [b"of the first job"], None))
    assert node.answers() == []


def test_a_worker_answers_its_leader_also_for_what_the_client_has_ended():
    """Its memory has forgotten it, but the leader counts it as the worker's until it hears of it."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    leg = PLAIN.on(Leg.TO_WORKER, 5)
    node.receive(0, header=leg, peer=LEADER)
    node.post(BatchReceived(LEADER, batch_of(1, header=leg, watermark=1)))
    node.run()
    assert [sequence for _, _, _, sequences in node.legs() for sequence in sequences] == [0, 1]


def test_many_results_of_a_worker_go_on_as_parts_of_the_message():
    """The leader makes the parts; the worker has said what execution they are of."""
    node = Instanced()
    node.elect(term=5)
    node.hire()
    node.receive(0)
    split = Split(77, ((1, b"a"), (1, b"b")))
    answer = batch_of(0, header=PLAIN.on(Leg.FROM_WORKER, 5), payloads=[split], statuses=[Status.MANY])
    node.forget()
    node.post(BatchReceived(WORKER, answer))
    assert [(item.sequence, item.payload) for item in node.sent_to(CLIENT)] == [
        (Part(0, (FanOut(0, 77, 0, 2),)), b"a"),
        (Part(0, (FanOut(0, 77, 1, 2),)), b"b"),
    ]


def test_a_worker_hands_many_results_to_its_leader_as_they_are():
    """Under the leader's term; once more from memory when it is asked again."""
    node = Instanced()
    node.sibling(LEADER, "leader", 5)
    leg = PLAIN.on(Leg.TO_WORKER, 5)
    node.receive(0, header=leg, peer=LEADER)
    split = Split(77, ((1, b"a"), (1, b"b")))
    node.post(Finished(node.of(Invoke)[0].ticket, [0], [split], [Status.MANY]))
    node.receive(0, header=leg, peer=LEADER)
    assert [(item.payload, item.status) for item in node.sent_to(LEADER)] == [(split, Status.MANY)] * 2


def test_a_leader_whose_messages_go_on_to_its_own_server_hears_who_comes_and_goes_there():
    """As any stage does of the next one."""
    node = Instanced()
    node.elect(term=5)
    node.receive(0, header=Header(JOB, parse_route(["one.f", "one.g"]), 0))
    node.run()
    node.forget()
    sibling = node.sibling(WORKER)
    assert node.of(Dial) == [Dial(WORKER, sibling.address)]
    node.post(InstanceDown("one", WORKER))
    assert node.of(HangUp) == [HangUp(WORKER)]


def test_what_a_lone_leader_runs_has_another_number_in_each_term():
    """So that what two executions make of a message is never taken for one."""
    node = Instanced()
    for term in (5, 9):
        node.elect(term=term)
        node.receive(0)
        node.post(Deposed())
    first, second = node.of(Invoke)
    assert first.ticket != second.ticket

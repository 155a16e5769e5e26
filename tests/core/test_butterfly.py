"""The butterfly node's roles, terms and handling of work."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.delivery.parts import FanOut, item_at
from palm.core.effect import Dial, Drained, HangUp, Invoke, PublishRole, Resign, Send
from palm.core.event import (
    BatchReceived,
    Bounced,
    ControlReceived,
    Deposed,
    DrainRequested,
    Finished,
    FunctionsUnavailable,
    InstanceDown,
    InstanceUp,
    LinkClosed,
    RegistryReachable,
    Tick,
)
from palm.core.kinds import ScatterPolicy
from palm.core.message import (
    Cancel,
    Death,
    Direction,
    Has,
    Header,
    JobId,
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
from palm.core.parallel.worker import MAX_CREDIT
from palm.core.peers.terms import StepDownPolicy
from palm.core.route import parse_route
from palm.testing.harness import NS
from tests.core.butterfly_instance import LEADER, ME, PLAIN, WORKER, ButterflyHarness
from tests.core.invocations import finished
from tests.core.nodes import (
    CLIENT,
    FIRST,
    JOB,
    OTHER_CLIENT,
    batch_of,
    hello_to,
    instance_of,
    latest_ping,
    peer_of,
    upper,
)


def test_worker_rejects_messages_from_clients():
    """It answers BUSY, because the leader will soon be known."""
    node = ButterflyHarness()
    node.receive(0, 1)
    assert node.answers() == [(0, Status.BUSY), (1, Status.BUSY)]
    assert node.invoked() == [] and node.node.server.counters.rejected == 2


def test_lone_leader_runs_messages_itself():
    """It publishes its role. Messages of one batch may finish separately."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.receive(0, 1)
    [invoke] = node.of(Invoke)
    node.post(*(finished(invoke, upper, [sequence]) for sequence in (0, 1)))
    assert node.of(PublishRole) == [PublishRole("alone", 5)]
    assert node.answers() == [(0, Status.OK), (1, Status.OK)]


@pytest.mark.parametrize("drains", [False, True])
def test_lone_leader_rejects_abandoned_messages_so_that_they_can_be_resent(drains: bool):
    """Their client was disconnected. A draining leader answers AWAY."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.receive(0, 1)
    (invoke,) = node.of(Invoke)
    node.post(
        *[DrainRequested()] * drains, Finished(invoke.invoke_id, [0, 1], [b"", b"x"], [Status.CANCELLED, Status.OK])
    )
    assert set(node.answers()) == {(0, Status.AWAY if drains else Status.BUSY), (1, Status.OK)}
    node.forget()
    node.receive(0)
    assert node.invoked() == ([] if drains else [0])


def test_leader_with_a_worker_assigns_messages_and_runs_none():
    """They carry its term, and the worker's answer goes to the client."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker(credit=2)
    node.receive(0, 1, 2)
    assert node.leader_worker_batches() == [(WORKER, Direction.TO_WORKER, 5, [0, 1])]
    assert node.invoked() == []
    node.receive(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), peer=WORKER)
    assert node.answers() == [(0, Status.OK)]
    assert node.leader_worker_batches()[1:] == [(WORKER, Direction.TO_WORKER, 5, [2])]


def test_leader_does_not_claim_to_hold_messages_that_are_at_a_worker():
    """They may have been lost in transit, and the client asks the worker too."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker(credit=2)
    node.receive(0, 1, 2)
    node.post(ControlReceived(CLIENT, WhoHas(7, 1, (0, 1, 2))))
    assert node.controls_sent_to(CLIENT)[-1] == Has(7, 1, (2,))


def test_cancellation_reaches_the_worker_that_holds_the_message():
    """The message is not reassigned, and a queued one is dropped."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker(credit=1)
    node.receive(0, 1)
    node.post(ControlReceived(CLIENT, Cancel(JOB, (0, 1))))
    assert node.controls_sent_to(WORKER)[-1] == Cancel(JOB, (0, 1))
    node.receive(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), peer=WORKER)
    assert node.leader_worker_batches() == [(WORKER, Direction.TO_WORKER, 5, [0])] and node.answers() == []


def test_queued_messages_of_a_disconnected_client_are_not_assigned():
    """The client resends them if it returns."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker(credit=1)
    node.receive(0, 1)
    node.post(LinkClosed(CLIENT))
    node.advance(1)
    node.advance(1)
    node.receive(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), peer=WORKER)
    assert node.leader_worker_batches() == [(WORKER, Direction.TO_WORKER, 5, [0])]
    node.post(ControlReceived(CLIENT, hello_to(ME)))
    assert node.answers() == [(1, Status.BUSY), (0, Status.OK)], "the assigned message is still answered"


def test_any_message_from_a_worker_counts_as_a_sign_of_life():
    """Its `Pull` may have been lost."""
    for heartbeat in (False, True):
        node = ButterflyHarness()
        node.elect(term=5)
        node.add_worker()
        for number in range(1, 9):
            node.advance(0.5)
            if heartbeat:
                node.post(ControlReceived(WORKER, Ping(number)))
            else:
                node.receive(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), peer=WORKER)
        node.receive(0)
        assert node.leader_worker_batches() == [(WORKER, Direction.TO_WORKER, 5, [0])]


@pytest.mark.parametrize("scatter", [None, ScatterPolicy()])
def test_leader_counts_the_earlier_deaths_that_a_client_reports(scatter: ScatterPolicy | None):
    """The third death is final, even if this leader saw only one."""
    node = ButterflyHarness(scatter)
    node.elect(term=5)
    node.add_worker()
    node.receive(0)
    again = batch_of(0, attempts=[3])
    again.deaths = tuple(Death("one", peer_of("one", index)) for index in (7, 8))
    node.post(BatchReceived(CLIENT, again), InstanceDown("one", WORKER, died=True))
    assert node.answers() == [(0, Status.DEAD_LETTERED)]


def test_worker_gets_the_remaining_time_to_the_deadline():
    """The time spent waiting for a worker is subtracted."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker(credit=1)
    node.post(BatchReceived(CLIENT, batch_of(0, 1, remaining=5 * NS)))
    node.advance(1)
    node.receive(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), peer=WORKER)
    assert [send.batch.remaining for send in node.of(Send) if send.peer == WORKER] == [5 * NS, 4 * NS]


def test_leader_runs_built_in_functions_itself():
    """They concern the leader, and use none of its capacity."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker(credit=1)
    node.receive(0)
    node.forget()
    node.receive(0, header=Header(JOB._replace(number=7), parse_route("one._stats"), 0))
    assert node.leader_worker_batches() == [] and node.invoked() == [0]
    node.run()
    assert node.answers() == [(0, Status.OK)]
    node.receive(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), peer=WORKER)
    node.post(DrainRequested())
    assert node.of(Drained), "no user code is running"


def test_answer_for_another_term_or_an_unknown_message_is_dropped():
    """It is counted as stale."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker()
    node.receive(0)
    node.receive(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 4), peer=WORKER)
    node.receive(7, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), peer=WORKER)
    node.receive(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), peer=LEADER)
    assert node.answers() == []
    assert node.node.server.counters.stale == 3


def test_leader_does_nothing_after_its_term_expires():
    """Whichever event comes first after a pause, nothing is forwarded or assigned."""
    node = ButterflyHarness()
    node.elect(term=5, seconds=3)
    node.add_worker(credit=1)
    node.receive(0, 1)
    node.forget()
    node.now += 3 * NS
    node.receive(0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), peer=WORKER)
    assert (node.leader_worker_batches(), node.of(PublishRole)) == ([], [PublishRole("worker", 0)])
    assert node.answers() == [(1, Status.BUSY)], "only the unassigned message is rejected"


def test_leader_gets_a_tick_when_its_term_expires():
    """It does not depend on another event to notice."""
    node = ButterflyHarness()
    node.elect(term=5, seconds=3)
    node.advance(3.5)
    assert node.of(PublishRole) == [PublishRole("alone", 5), PublishRole("worker", 0)]


def test_lone_leaders_results_are_dropped_after_its_term_expires():
    """The client has resent the messages to the next leader."""
    node = ButterflyHarness()
    node.elect()
    node.receive(0)
    node.post(Deposed())
    node.run()
    assert node.answers() == []


def test_lease_renewal_extends_the_term():
    """The term number stays the same."""
    node = ButterflyHarness()
    node.elect(term=5, seconds=3)
    node.advance(2)
    node.elect(term=5, seconds=3)
    node.advance(2)
    assert node.of(PublishRole) == [PublishRole("alone", 5)]


def test_leader_steps_down_and_works_for_a_later_leader():
    """It also steps down when the registry reports that its key is gone."""
    node = ButterflyHarness()
    node.elect(term=5)
    sibling = node.sibling(LEADER, "leader", 9)
    assert Dial(LEADER, sibling.address) in node.effects
    assert node.controls_sent_to(LEADER)[-1] == Pull(9, MAX_CREDIT)
    other = ButterflyHarness()
    other.elect(term=5)
    other.post(Deposed())
    assert other.of(PublishRole)[-1] == PublishRole("worker", 0)


def test_draining_instance_that_is_elected_accepts_no_messages():
    """The instance would exit before it had finished them. It still publishes its term, so that running functions can
    find the store.
    """
    node = ButterflyHarness()
    node.post(DrainRequested())
    node.elect()
    node.receive(0)
    assert node.of(PublishRole)[-1].term and node.answers() == [(0, Status.AWAY)]


@pytest.mark.parametrize("once", [False, True])
def test_draining_leader_rejects_the_messages_that_its_workers_are_running(once: bool):
    """It does so when its drain runs out of time, and the next leader asks the workers. At-most-once messages are not
    rejected.
    """
    node = ButterflyHarness()
    node.elect()
    node.add_worker()
    node.receive(0, header=Header(JOB, FIRST, 0, at_most_once=once))
    node.post(DrainRequested(), Deposed())
    assert node.answers() == [], "until then, it waits for its workers' results"
    node.post(DrainRequested(is_out_of_time=True))
    assert node.answers() == ([] if once else [(0, Status.AWAY)])


def test_instance_does_not_work_for_a_worker_or_an_earlier_leader():
    """When the latest leader is gone, it waits for the next one."""
    node = ButterflyHarness()
    node.sibling(WORKER)
    assert node.controls_sent_to(WORKER) == []
    node.sibling(WORKER, "leader", 9)
    node.sibling(LEADER, "leader", 5)
    node.post(InstanceDown("one", WORKER))
    assert node.controls_sent_to(LEADER) == []


def test_worker_reports_that_it_cannot_run_anything():
    """Its leader reassigns its messages."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    for error in ("ended with 1", ""):
        node.post(FunctionsUnavailable(frozenset({"f"} if error else ()), error))
    assert node.controls_sent_to(LEADER)[1:] == [Pull(5, MAX_CREDIT), Pull(5, 0, unable=True), Pull(5, MAX_CREDIT)]


def test_worker_reports_a_silent_leader_in_the_registry():
    """The leader may still reach the registry. The report is cleared when it responds."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 9)
    node.advance(2.5)
    node.post(ControlReceived(LEADER, Pong(1)))
    assert node.of(PublishRole) == [PublishRole("worker", 0, silent_leader=LEADER), PublishRole("worker", 0)]


def test_successor_does_not_wait_for_a_silent_leader_to_become_its_worker():
    """Of two instances, the reachable one starts working alone at once."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 9)
    node.advance(2.5)
    node.sibling(LEADER)
    node.elect(term=11)
    node.receive(0)
    assert node.invoked() == [0]


class UnreachableLeader(ButterflyHarness):
    """A leader whose siblings report that they cannot reach it."""

    def __init__(self, *complaining: Peer) -> None:
        super().__init__()
        self.elect()
        for peer in (LEADER, WORKER):
            self.complain(peer, peer in complaining)

    def complain(self, peer: Peer, complains: bool = True) -> None:
        sibling = instance_of("one", (ME, LEADER, WORKER).index(peer), role="worker")
        self.post(InstanceUp(replace(sibling, silent_leader=ME if complains else "")))

    def live(self, seconds: float) -> bool:
        """Advance time with a responsive client, and return whether the leader steps down."""
        for number in range(round(2 * seconds)):
            self.post(ControlReceived(CLIENT, Ping(number + 1)))
            self.advance(0.5)
        return bool(self.of(Resign))


def test_leader_steps_down_if_most_workers_cannot_reach_it():
    """One worker of three may itself be at fault; two are enough."""
    assert UnreachableLeader(LEADER, WORKER).live(1.5)
    assert not UnreachableLeader(WORKER).live(10)


def test_leader_steps_down_after_exactly_a_second_of_complaints():
    """It does not wait for the next heartbeat, because callers are blocked."""
    policy = StepDownPolicy()
    assert not any(policy.should_step_down(unheard, at) for unheard, at in ((False, 1), (True, NS // 2), (True, NS)))
    assert policy.due == NS + 1
    assert policy.should_step_down(True, policy.due)


def test_worker_reports_that_a_caller_cannot_reach_the_leader():
    """The report lasts for as long as the caller repeats it."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 9)
    node.post(ControlReceived(CLIENT, Ping(1, unheard=LEADER)), ControlReceived(CLIENT, Ping(2)))
    assert node.of(PublishRole) == [
        PublishRole("worker", 0, leader_unreachable_by_client=LEADER),
        PublishRole("worker", 0),
    ]


def test_leader_steps_down_if_most_instances_report_a_caller_that_cannot_reach_it():
    """This also applies with two instances, even if another client can reach it."""
    node = UnreachableLeader()
    for peer, missed in ((LEADER, ME), (WORKER, "")):
        node.post(InstanceUp(instance_of("one", (ME, LEADER, WORKER).index(peer), leader_unreachable_by_client=missed)))
    assert not node.live(10)
    node.post(InstanceDown("one", WORKER))
    assert node.live(1.5)


def test_of_two_partitioned_instances_the_one_that_clients_reach_leads():
    node = UnreachableLeader(WORKER)
    node.post(InstanceDown("one", LEADER))
    assert not node.live(10)
    node.advance(3)
    assert node.of(Resign)


def test_paused_leader_catches_up_before_it_considers_stepping_down():
    """The workers complain about the pause, and withdraw that when it resumes."""
    node = UnreachableLeader()
    node.now += 4 * NS
    node.complain(LEADER)
    node.complain(WORKER)
    assert not node.live(0.5)
    node.complain(LEADER, False)
    assert not node.live(3)


def test_paused_leader_checks_before_resuming_during_a_registry_outage():
    """Another leader may have been elected during the pause."""
    node = ButterflyHarness()
    node.elect(term=5, seconds=5)
    node.post(RegistryReachable(0))
    node.advance(20)
    assert node.of(PublishRole) == [PublishRole("alone", 5)]
    node.oversleep(3)
    assert node.of(PublishRole)[-1] == PublishRole("worker", 0)
    node.advance(1)
    node.post(RegistryReachable(0))
    assert node.of(PublishRole)[-1] == PublishRole("alone", 5)


def test_worker_runs_its_leaders_messages_and_answers_the_leader():
    """Each runs once, under the leader's term."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    direction = PLAIN.with_direction(Direction.TO_WORKER, 5)
    node.receive(0, 1, header=direction, peer=LEADER)
    node.receive(0, header=direction, peer=LEADER)
    assert node.invoked() == [0, 1]
    node.run()
    assert node.leader_worker_batches() == [(LEADER, Direction.FROM_WORKER, 5, [0, 1])]
    node.post(*(Bounced(LEADER, send.batch, "unreachable") for send in node.of(Send)))
    node.forget()
    node.receive(0, header=direction, peer=LEADER)
    assert node.leader_worker_batches() == [(LEADER, Direction.FROM_WORKER, 5, [0])], (
        "a lost answer is sent again when the leader resends the message"
    )


def test_worker_ignores_messages_of_an_ended_job_or_another_server():
    """Its leader does not know yet."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=Header(JOB, parse_route("two.f"), 0).with_direction(Direction.TO_WORKER, 5), peer=LEADER)
    node.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    node.receive(0, header=PLAIN.with_direction(Direction.TO_WORKER, 5), peer=LEADER)
    assert node.invoked() == [] and node.node.counters.stale == 2


def test_worker_does_not_report_unstarted_messages_of_an_ended_job():
    """The leader is told of the end too."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=PLAIN.with_direction(Direction.TO_WORKER, 5), peer=LEADER)
    [invoke] = node.of(Invoke)
    node.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    node.post(Finished(invoke.invoke_id, [0], [b""], [Status.CANCELLED]))
    assert node.leader_worker_batches() == []


def test_worker_keeps_running_messages_for_a_client_that_only_its_leader_reaches():
    """It forgets the client some time afterwards."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    direction = Header(JobId(OTHER_CLIENT, 7, 1), FIRST, 0).with_direction(Direction.TO_WORKER, 5)
    node.receive(0, header=direction, peer=LEADER)
    node.advance(100)
    node.run()
    assert (
        node.leader_worker_batches() == [(LEADER, Direction.FROM_WORKER, 5, [0])]
        and node.node.describe_leftovers() != []
    )
    node.advance(15)
    node.receive(0, header=direction, peer=LEADER)
    node.advance(15)
    assert node.node.describe_leftovers() != [] and node.invoked() == [0], "the leader still needs the message"
    node.advance(60)
    assert node.node.describe_leftovers() == []


def test_message_sent_by_two_leaders_is_answered_to_the_later_one():
    """It runs once."""
    node = ButterflyHarness()
    for term in (5, 6):
        node.sibling(LEADER, "leader", term)
        node.receive(0, header=PLAIN.with_direction(Direction.TO_WORKER, term), peer=LEADER)
    node.run()
    assert node.leader_worker_batches() == [(LEADER, Direction.FROM_WORKER, 6, [0])]


def test_worker_tells_its_leader_the_round_trip_time():
    """The leader does not ping its workers, and needs the time to size their windows."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.advance(0.7)
    node.post(ControlReceived(LEADER, Pong(latest_ping(node, LEADER))))
    node.advance(0.3)
    assert [word for word in node.controls_sent_to(LEADER) if isinstance(word, Pull)][-1].trip_us == 200_000


def test_worker_batches_its_answers_while_it_has_other_work():
    """The delay is short."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, 1, 2, header=PLAIN.with_direction(Direction.TO_WORKER, 5), peer=LEADER)
    [invoke] = node.of(Invoke)
    node.post(finished(invoke, upper, [0]))
    node.advance(0.014)
    assert node.leader_worker_batches() == []
    node.advance(0.001)
    assert node.leader_worker_batches() == [(LEADER, Direction.FROM_WORKER, 5, [0])]


def test_pending_answers_survive_a_record_update_but_not_a_change_of_leader():
    """The leader may only have moved. A new leader asks again."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, 1, 2, 3, header=PLAIN.with_direction(Direction.TO_WORKER, 5), peer=LEADER)
    [invoke] = node.of(Invoke)
    for sequence, sent in ((0, [(LEADER, Direction.FROM_WORKER, 5, [0])]), (1, [])):
        node.forget()
        node.post(finished(invoke, upper, [sequence]))
        if sent:
            node.sibling(LEADER, "leader", 5)
        else:
            node.post(InstanceDown("one", LEADER))
        node.advance(0.02)
        assert node.leader_worker_batches() == sent
    node.post(finished(invoke, upper, [2]))
    node.advance(0.02)
    assert node.leader_worker_batches() == []


def test_worker_disconnects_from_the_previous_leader():
    """It stays connected if the same instance is elected again."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.sibling(LEADER, "leader", 6)
    assert node.of(HangUp) == []
    node.sibling(WORKER, "leader", 7)
    assert node.of(HangUp) == [HangUp(LEADER)]


def test_worker_that_rejected_an_at_most_once_message_ignores_a_duplicate_as_leader():
    """The client has sent it to another instance since."""
    node, once = ButterflyHarness(), Header(JOB, FIRST, 0, at_most_once=True)
    node.receive(0, header=once)
    node.elect()
    node.receive(0, header=once)
    assert node.invoked() == []
    node.post(BatchReceived(CLIENT, batch_of(0, header=once, attempts=[2])))
    assert node.invoked() == [0]


def test_draining_worker_asks_for_no_more_work():
    """It says so at once, and finishes what it has."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=PLAIN.with_direction(Direction.TO_WORKER, 5), peer=LEADER)
    node.post(DrainRequested())
    pulls = [control for control in node.controls_sent_to(LEADER) if isinstance(control, Pull)]
    assert pulls == [Pull(5, MAX_CREDIT), Pull(5, 0, 1, 0)] and node.of(Drained) == []
    node.run()
    assert node.leader_worker_batches() == [(LEADER, Direction.FROM_WORKER, 5, [0])] and node.of(Drained) == [Drained()]


def test_worker_sends_one_pull_per_heartbeat():
    """Extra ticks do not add more."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.forget()
    for _ in range(20):
        node.advance(0.1)
        node.post(Tick())
    assert sum(isinstance(word, Pull) for word in node.controls_sent_to(LEADER)) == 4


def test_worker_ignores_older_terms_and_unknown_leaders():
    """A deposed leader is neither obeyed nor answered."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=PLAIN.with_direction(Direction.TO_WORKER, 4), peer=LEADER)
    node.receive(0, header=PLAIN.with_direction(Direction.TO_WORKER, 6), peer=WORKER)
    assert node.invoked() == []
    assert node.node.server.counters.stale == 2


def test_worker_answers_the_next_leader_from_its_dedup_table():
    """It does not rerun a message for a new leader."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=PLAIN.with_direction(Direction.TO_WORKER, 5), peer=LEADER)
    node.run()
    node.post(InstanceDown("one", LEADER))
    node.sibling(WORKER, "leader", 9)
    node.forget()
    node.receive(0, header=PLAIN.with_direction(Direction.TO_WORKER, 9), peer=WORKER)
    assert node.invoked() == []
    assert node.leader_worker_batches() == [(WORKER, Direction.FROM_WORKER, 9, [0])]


def test_elected_worker_answers_clients_from_its_dedup_table():
    """Both roles share the table."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    node.receive(0, header=PLAIN.with_direction(Direction.TO_WORKER, 5), peer=LEADER)
    node.run()
    node.post(InstanceDown("one", LEADER))
    node.forget()
    node.advance(1)
    assert node.controls_sent_to(LEADER) == [], "the previous leader gets no more requests for work"
    node.elect(term=9)
    node.forget()
    node.receive(0)
    assert node.invoked() == []
    assert node.answers() == [(0, Status.OK)]


def test_lone_leader_runs_a_lost_workers_messages_after_a_delay():
    """They may have crashed the worker."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker(credit=1)
    node.receive(0)
    node.advance(2)
    node.post(InstanceDown("one", WORKER))
    assert node.controls_sent_to(CLIENT)[-1] == LostMessages(7, 1, "one", WORKER, (0,), True, kept=True), (
        "the message is left for the next leader"
    )
    node.advance(9)
    assert node.invoked() == []
    node.advance(2)
    assert node.invoked() == [0]


@pytest.mark.parametrize("known", ["before", "after"])
def test_leader_waits_for_a_registered_worker(known: str):
    """Otherwise a poison message would crash one leader after another. The wait is limited."""
    node = ButterflyHarness()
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


def test_leader_waits_for_each_worker_only_once():
    """An update to the same worker's record does not restart the wait."""
    node = ButterflyHarness()
    node.elect()
    node.sibling(WORKER)
    node.receive(0)
    node.advance(2)
    node.sibling(WORKER)
    assert node.invoked() == []
    node.advance(1.5)
    assert node.invoked() == [0]


def test_recently_responsive_worker_that_loses_its_lease_leaves_no_suspects():
    node = ButterflyHarness()
    node.advance(10)
    node.elect(term=5)
    node.add_worker(credit=1)
    node.receive(0)
    node.post(InstanceDown("one", WORKER))
    assert node.invoked() == [0]


def test_resent_message_goes_to_the_same_worker_again():
    """The message or its answer may have been lost, and the worker deduplicates."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker()
    node.receive(0)
    node.forget()
    node.receive(0)
    assert node.leader_worker_batches() == [], "an immediate duplicate is not passed on"
    for _ in range(10):
        node.advance(0.5)
        node.post(ControlReceived(WORKER, Pull(5, 2)))
    node.receive(0)
    assert node.leader_worker_batches() == [(WORKER, Direction.TO_WORKER, 5, [0])]


def test_bounced_repeat_does_not_free_the_message():
    """The first copy may have crashed the worker, which counts once the worker is lost."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker(credit=1)
    node.receive(0)
    node.advance(3)
    node.receive(0)
    again = node.of(Send)[-1]
    node.forget()
    node.post(Bounced(again.peer, again.batch, "unreachable"), InstanceDown("one", WORKER))
    node.advance(9)
    assert node.invoked() == [], "a leader without workers waits before it runs a suspected message"
    node.advance(2)
    assert node.invoked() == [0]


def test_bounced_at_most_once_message_is_reassigned_however_late_the_bounce():
    """It is never repeated, so it was the only copy that bounced."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker(credit=1)
    node.receive(0, header=Header(JOB, FIRST, 0, at_most_once=True))
    (first,) = node.of(Send)
    node.now += 3 * NS
    node.post(Bounced(first.peer, first.batch, "unreachable"), InstanceDown("one", WORKER))
    assert node.invoked() == [0]


def test_results_from_an_earlier_term_are_dropped():
    """A lone leader that is re-elected does not answer for what it ran before."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.receive(0)
    (invoke,) = node.of(Invoke)
    node.post(Deposed())
    node.elect(term=9)
    node.forget()
    node.post(Finished(invoke.invoke_id, [0], [b"late"], None))
    assert node.answers() == []
    node.receive(0)
    assert node.invoked() == [0]


def test_result_from_before_a_pause_does_not_answer_a_later_message():
    """A lone leader may resume the same term while an old call is still running."""
    node = ButterflyHarness()
    node.elect(term=5, seconds=3)
    node.receive(0)
    (before,) = node.of(Invoke)
    node.advance(4)
    node.elect(term=5)
    node.receive(0, header=Header(JOB._replace(number=7), FIRST, 0))
    node.forget()
    node.post(Finished(before.invoke_id, [0], [b"of the first job"], None))
    assert node.answers() == []


def test_worker_answers_its_leader_for_messages_that_ended_for_the_client():
    """The leader counts them against the worker until it is told."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    direction = PLAIN.with_direction(Direction.TO_WORKER, 5)
    node.receive(0, header=direction, peer=LEADER)
    node.post(BatchReceived(LEADER, batch_of(1, header=direction, watermark=1)))
    node.run()
    assert [sequence for _, _, _, sequences in node.leader_worker_batches() for sequence in sequences] == [0, 1]


def test_leader_forwards_a_workers_many_results_as_parts():
    """The worker supplies the id of the execution."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker()
    node.receive(0)
    split = Split(77, (1, 1), (b"a", b"b"))
    answer = batch_of(
        0, header=PLAIN.with_direction(Direction.FROM_WORKER, 5), payloads=[split], statuses=[Status.MANY]
    )
    node.forget()
    node.post(BatchReceived(WORKER, answer))
    assert [(item.sequence, item.payload) for item in node.sent_to(CLIENT)] == [
        (item_at(0, (FanOut(0, 77, 0, 2),)), b"a"),
        (item_at(0, (FanOut(0, 77, 1, 2),)), b"b"),
    ]


def test_worker_sends_many_results_to_its_leader_unsplit():
    """A duplicate is answered from the dedup table."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    direction = PLAIN.with_direction(Direction.TO_WORKER, 5)
    node.receive(0, header=direction, peer=LEADER)
    split = Split(77, (1, 1), (b"a", b"b"))
    node.post(Finished(node.of(Invoke)[0].invoke_id, [0], [split], [Status.MANY]))
    node.receive(0, header=direction, peer=LEADER)
    assert [(item.payload, item.status) for item in node.sent_to(LEADER)] == [(split, Status.MANY)] * 2


def test_leader_tracks_its_own_server_when_it_is_also_the_next_stage():
    node = ButterflyHarness()
    node.elect(term=5)
    node.receive(0, header=Header(JOB, parse_route(["one.f", "one.g"]), 0))
    node.run()
    node.forget()
    sibling = node.sibling(WORKER)
    assert node.of(Dial) == [Dial(WORKER, sibling.address)]
    node.post(InstanceDown("one", WORKER))
    assert node.of(HangUp) == [HangUp(WORKER)]


def test_lone_leader_never_reuses_an_invoke_id_across_terms():
    """So the parts of two executions are never mixed."""
    node = ButterflyHarness()
    for term in (5, 9):
        node.elect(term=term)
        node.receive(0)
        node.post(Deposed())
    first, second = node.of(Invoke)
    assert first.invoke_id != second.invoke_id


@pytest.mark.parametrize(("has", "copies"), [(0, 2), (1, 1)])
def test_leader_resends_an_unanswered_message_if_its_worker_is_idle(has: int, copies: int):
    """The client's own resend may be stuck behind the lost message at an earlier stage."""
    node = ButterflyHarness()
    node.elect(term=5)
    node.add_worker(credit=2)
    node.receive(0)
    for _ in range(25):
        node.advance(1)
        node.elect(term=5)
        node.post(
            ControlReceived(CLIENT, Ping(1, (JOB.number,), JOB.number + 1)), ControlReceived(WORKER, Pull(5, 2, has))
        )
    assert node.leader_worker_batches() == [(WORKER, Direction.TO_WORKER, 5, [0])] * copies

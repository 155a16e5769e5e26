"""The exact times that a leader waits for workers, and before it declares one lost."""

from __future__ import annotations

import pytest

from palm.core.effect import Invoke, Send
from palm.core.message import Death, Direction, Header, Peer, Pull, Status
from palm.core.parallel.leader import (
    REPEAT_AFTER_NS,
    SUSPECT_WORKER_WAIT_NS,
    WORKER_LOST_AFTER_NS,
    WORKER_WAIT_NS,
    LeaderState,
)
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS, SUSPECT_AFTER_NS
from palm.core.peers.terms import WAKE_UP_GRACE_NS, StepDownPolicy
from tests.core.nodes import BEGIN, FIRST, HEADER, JOB, batch_of, peer_of

ME, WORKER, OTHER = peer_of("one"), peer_of("one", 1), peer_of("one", 2)


def leading(*, expects_worker: bool = False, deaths: tuple[Death, ...] = ()) -> LeaderState:
    """Return a leader with one message that has these recorded deaths."""
    lead = LeaderState(ME, 5, 4, BEGIN, expects_worker=expects_worker)
    batch = batch_of(0)
    batch.deaths = deaths
    lead.enqueue(Invoke(0, batch, None), 0)
    return lead


def pull(lead: LeaderState, worker: Peer, request: Pull, now: int) -> None:
    lead.on_pull(worker, request, now)


def assigned_workers(lead: LeaderState, now: int) -> list[Peer]:
    """Run the leader's timers and assignment, and return the workers that get a message."""
    lead.tick(now)
    effects, _ = lead.assign_queued(now)
    return [effect.peer if isinstance(effect, Send) else ME for effect in effects]


@pytest.mark.parametrize(("waits", "deaths"), [(WORKER_WAIT_NS, ()), (SUSPECT_WORKER_WAIT_NS, (Death("one", WORKER),))])
def test_leader_waits_for_a_registered_worker_and_then_works_itself(waits: int, deaths: tuple[Death, ...]) -> None:
    """It waits longer before running suspects."""
    assert assigned_workers(leading(expects_worker=True, deaths=deaths), BEGIN + waits - 1) == []
    assert assigned_workers(leading(expects_worker=True, deaths=deaths), BEGIN + waits) == [ME]
    assert assigned_workers(leading(deaths=deaths), BEGIN) == [ME], "no worker is registered"


def test_silent_worker_is_paused_and_then_lost_after_a_lease() -> None:
    """It gets work again as soon as it responds."""
    for late, expected in ((0, [WORKER]), (1, [])):
        lead = leading()
        pull(lead, WORKER, Pull(5, 4), BEGIN)
        lead.tick(BEGIN + HEARTBEAT_INTERVAL_NS), lead.tick(BEGIN + 2 * HEARTBEAT_INTERVAL_NS)
        assert assigned_workers(lead, BEGIN + SUSPECT_AFTER_NS + late) == expected
    assert lead.silent_workers(BEGIN + WORKER_LOST_AFTER_NS) == [] and lead.silent_workers(
        BEGIN + WORKER_LOST_AFTER_NS + 1
    ) == [WORKER]
    lead.on_message(WORKER, BEGIN + SUSPECT_AFTER_NS + 1)
    assert assigned_workers(lead, BEGIN + SUSPECT_AFTER_NS + 1) == [WORKER]


def test_leaders_own_pause_does_not_count_as_worker_silence() -> None:
    """A late tick counts as one heartbeat."""
    for slept, heard_at in (
        (HEARTBEAT_INTERVAL_NS, BEGIN),
        (HEARTBEAT_INTERVAL_NS + 1, BEGIN + HEARTBEAT_INTERVAL_NS + 1),
    ):
        lead = leading()
        pull(lead, WORKER, Pull(5, 4), BEGIN)
        lead.tick(BEGIN + HEARTBEAT_INTERVAL_NS + slept)
        assert lead.silent_workers(heard_at + WORKER_LOST_AFTER_NS) == [] and lead.silent_workers(
            heard_at + WORKER_LOST_AFTER_NS + 1
        ) == [WORKER]


def test_recently_responsive_worker_leaves_no_suspects() -> None:
    """It only lost its lease, unless its host reports that it exited."""
    for silent, proven, marked in (
        (2 * HEARTBEAT_INTERVAL_NS, False, []),
        (2 * HEARTBEAT_INTERVAL_NS, True, [(JOB, 0)]),
        (2 * HEARTBEAT_INTERVAL_NS + 1, False, [(JOB, 0)]),
    ):
        lead = leading()
        pull(lead, WORKER, Pull(5, 4), BEGIN)
        assert assigned_workers(lead, BEGIN) == [WORKER]
        assert lead.remove_worker(WORKER, BEGIN + silent, died=True, proven=proven)[1] == marked


@pytest.mark.parametrize("others", [[], [OTHER]])
def test_messages_of_a_worker_that_cannot_run_functions_are_reassigned(others: list[Peer]) -> None:
    """The worker hands them back, and they go to the leader if there is no other worker. Those that it keeps stay."""
    lead = leading()
    lead.enqueue(Invoke(1, batch_of(1, header=Header(JOB, FIRST, 0, at_most_once=True)), None), 0)
    pull(lead, WORKER, Pull(5, 4), BEGIN)
    assert assigned_workers(lead, BEGIN) == [WORKER, WORKER]
    for other in others:
        pull(lead, other, Pull(5, 4), BEGIN)
    pull(lead, WORKER, Pull(5, 0, unable=True), BEGIN)
    assert assigned_workers(lead, BEGIN) == [], "they may be running"
    returned = batch_of(0, header=HEADER.with_direction(Direction.FROM_WORKER, 5), statuses=[Status.BUSY])
    assert lead.on_answers(WORKER, returned, BEGIN) == []
    assert assigned_workers(lead, BEGIN) == (others or [ME])
    assert lead.dispatch.workers[WORKER].unfinished == 1 and lead.role == ("leader" if others else "alone")
    lead.enqueue(Invoke(2, batch_of(2), None), 0)
    assert assigned_workers(lead, BEGIN) == (others or [ME])


def test_leader_that_gets_a_worker_finishes_its_messages_and_starts_no_more() -> None:
    lead = leading()
    assert assigned_workers(lead, BEGIN) == [ME]
    pull(lead, WORKER, Pull(5, 1), BEGIN)
    lead.set_own_credit(8)
    for sequence in (1, 2):
        lead.enqueue(Invoke(sequence, batch_of(sequence), None), 0)
    assert assigned_workers(lead, BEGIN) == [WORKER]


def test_bounced_message_goes_to_another_worker_at_once() -> None:
    lead = leading()
    pull(lead, WORKER, Pull(5, 4), BEGIN)
    [[send], _] = lead.assign_queued(BEGIN)
    assert isinstance(send, Send)
    lead.on_undelivered(send.peer, send.batch, BEGIN + 1)
    pull(lead, OTHER, Pull(5, 4), BEGIN + 1)
    assert assigned_workers(lead, BEGIN + 1) == [OTHER]
    assert lead.remove_worker(WORKER, BEGIN + 1, died=False) == ([], []), "the worker held no messages"


def test_lone_leader_is_unaffected_by_the_loss_of_a_non_worker() -> None:
    """That instance never asked for work."""
    lead = leading(deaths=(Death("one", WORKER),))
    lead.remove_worker(OTHER, BEGIN, died=True)
    assert assigned_workers(lead, BEGIN) == [ME]


def test_at_most_once_message_ends_when_its_worker_is_lost() -> None:
    """The client is told that it may have run."""
    lead = leading()
    lead.enqueue(Invoke(1, batch_of(1, 2, header=Header(JOB, FIRST, 0, at_most_once=True)), None), 0)
    pull(lead, WORKER, Pull(5, 4), BEGIN)
    assigned_workers(lead, BEGIN)
    [ended], _ = lead.remove_worker(WORKER, BEGIN, died=True)
    assert (ended.invoke_id, ended.sequences, ended.statuses) == (1, [1, 2], [Status.UNKNOWN_FATE] * 2)


def test_idle_worker_is_freed_of_cancelled_messages() -> None:
    """Recently assigned ones may still be in transit."""
    lead = leading()
    pull(lead, WORKER, Pull(5, 4), BEGIN)
    assert assigned_workers(lead, BEGIN) == [WORKER]
    lead.cancel(JOB, {0})
    for late, has in ((0, 1), (1, 0)):
        pull(lead, WORKER, Pull(5, 4), BEGIN + REPEAT_AFTER_NS + late)
        assert lead.dispatch.workers[WORKER].unfinished == has


def test_unreachable_leader_steps_down_unless_it_was_paused() -> None:
    """Messages sent during its pause may still be arriving."""
    for slept, steps_aside in ((0, True), (1, False)):
        policy = StepDownPolicy()
        assert not policy.should_step_down(False, BEGIN)
        assert policy.should_step_down(True, BEGIN + WAKE_UP_GRACE_NS + slept) == steps_aside

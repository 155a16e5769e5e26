"""How long a leader waits: for workers before it works itself, and before it takes one for lost. To the moment."""

from __future__ import annotations

import pytest

from palm.core.effect import Invoke, Send
from palm.core.message import Death, Header, Peer, Pull, Status
from palm.core.parallel.leader import (
    REPEAT_AFTER_NS,
    SUSPECT_WORKER_WAIT_NS,
    WORKER_LOST_AFTER_NS,
    WORKER_WAIT_NS,
    Lead,
)
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS, SUSPECT_AFTER_NS
from palm.core.peers.terms import WAKE_UP_GRACE_NS, StepDownPolicy
from tests.core.cast import BEGIN, FIRST, JOB, batch_of, peer_of

ME, WORKER, OTHER = peer_of("one"), peer_of("one", 1), peer_of("one", 2)


def leading(*, expects: bool = False, deaths: tuple[Death, ...] = ()) -> Lead:
    """A leader with one message, which `deaths` speak against."""
    lead = Lead(ME, 5, 4, BEGIN, expects=expects)
    batch = batch_of(0)
    batch.deaths = deaths
    lead.enqueue(Invoke(0, batch, None))
    return lead


def available_for(lead: Lead, now: int) -> list[Peer]:
    """Look around, and hand out: who gets something."""
    lead.tick(now)
    effects, _ = lead.hand_out(now)
    return [effect.peer if isinstance(effect, Send) else ME for effect in effects]


@pytest.mark.parametrize(("waits", "deaths"), [(WORKER_WAIT_NS, ()), (SUSPECT_WORKER_WAIT_NS, (Death("one", WORKER),))])
def test_a_leader_waits_for_a_registered_worker_and_then_works_itself(waits: int, deaths: tuple[Death, ...]) -> None:
    """Longer with what a worker died with."""
    assert available_for(leading(expects=True, deaths=deaths), BEGIN + waits - 1) == []
    assert available_for(leading(expects=True, deaths=deaths), BEGIN + waits) == [ME]
    assert available_for(leading(deaths=deaths), BEGIN) == [ME], "nobody else is there"


def test_a_silent_worker_gets_nothing_and_is_lost_after_a_lease() -> None:
    """A moment earlier it is neither, and as soon as it is heard again it gets something."""
    for late, expected in ((0, [WORKER]), (1, [])):
        lead = leading()
        lead.on_pull(WORKER, Pull(5, 4), BEGIN)
        lead.tick(BEGIN + HEARTBEAT_INTERVAL_NS), lead.tick(BEGIN + 2 * HEARTBEAT_INTERVAL_NS)
        assert available_for(lead, BEGIN + SUSPECT_AFTER_NS + late) == expected
    assert lead.silent(BEGIN + WORKER_LOST_AFTER_NS) == [] and lead.silent(BEGIN + WORKER_LOST_AFTER_NS + 1) == [WORKER]
    lead.on_message(WORKER, BEGIN + SUSPECT_AFTER_NS + 1)
    assert available_for(lead, BEGIN + SUSPECT_AFTER_NS + 1) == [WORKER]


def test_what_a_leader_has_slept_through_is_no_silence_of_its_workers() -> None:
    """More than a beat late, it counts one beat."""
    for slept, heard_at in (
        (HEARTBEAT_INTERVAL_NS, BEGIN),
        (HEARTBEAT_INTERVAL_NS + 1, BEGIN + HEARTBEAT_INTERVAL_NS + 1),
    ):
        lead = leading()
        lead.on_pull(WORKER, Pull(5, 4), BEGIN)
        lead.tick(BEGIN + HEARTBEAT_INTERVAL_NS + slept)
        assert lead.silent(heard_at + WORKER_LOST_AFTER_NS) == [] and lead.silent(
            heard_at + WORKER_LOST_AFTER_NS + 1
        ) == [WORKER]


def test_a_worker_that_was_heard_a_moment_ago_has_not_died_with_anything() -> None:
    """It has lost its lease, unless its host says otherwise."""
    for silent, proven, marked in (
        (2 * HEARTBEAT_INTERVAL_NS, False, []),
        (2 * HEARTBEAT_INTERVAL_NS, True, [(JOB, 0)]),
        (2 * HEARTBEAT_INTERVAL_NS + 1, False, [(JOB, 0)]),
    ):
        lead = leading()
        lead.on_pull(WORKER, Pull(5, 4), BEGIN)
        assert available_for(lead, BEGIN) == [WORKER]
        assert lead.lost(WORKER, BEGIN + silent, died=True, proven=proven)[1] == marked


@pytest.mark.parametrize("others", [[], [OTHER]])
def test_what_a_worker_has_that_can_run_nothing_goes_to_others(others: list[Peer]) -> None:
    """To the leader itself, if there are none; not what may run only once."""
    lead = leading()
    lead.enqueue(Invoke(1, batch_of(1, header=Header(JOB, FIRST, 0, at_most_once=True)), None))
    lead.on_pull(WORKER, Pull(5, 4), BEGIN)
    assert available_for(lead, BEGIN) == [WORKER, WORKER]
    for other in others:
        lead.on_pull(other, Pull(5, 4), BEGIN)
    lead.on_pull(WORKER, Pull(5, 0, unable=True), BEGIN)
    assert available_for(lead, BEGIN) == (others or [ME])
    assert lead.dispatch.workers[WORKER].has == 1 and lead.role == ("leader" if others else "alone")
    lead.enqueue(Invoke(2, batch_of(2), None))
    assert available_for(lead, BEGIN) == (others or [ME])


def test_a_leader_that_gets_a_worker_ends_what_it_runs_and_begins_no_more() -> None:
    """It is for the worker to run."""
    lead = leading()
    assert available_for(lead, BEGIN) == [ME]
    lead.on_pull(WORKER, Pull(5, 1), BEGIN)
    lead.set_own_credit(8)
    for sequence in (1, 2):
        lead.enqueue(Invoke(sequence, batch_of(sequence), None))
    assert available_for(lead, BEGIN) == [WORKER]


def test_what_did_not_reach_a_worker_goes_to_another_one() -> None:
    """At once: nobody has it."""
    lead = leading()
    lead.on_pull(WORKER, Pull(5, 4), BEGIN)
    [[send], _] = lead.hand_out(BEGIN)
    assert isinstance(send, Send)
    lead.returned(send.peer, send.batch, BEGIN + 1)
    lead.on_pull(OTHER, Pull(5, 4), BEGIN + 1)
    assert available_for(lead, BEGIN + 1) == [OTHER]
    assert lead.lost(WORKER, BEGIN + 1, died=False) == ([], []), "it had nothing"


def test_a_leader_that_is_alone_does_not_wait_for_who_was_no_worker() -> None:
    """An instance that asked for nothing goes, and has died of nothing."""
    lead = leading(deaths=(Death("one", WORKER),))
    lead.lost(OTHER, BEGIN, died=True)
    assert available_for(lead, BEGIN) == [ME]


def test_what_must_not_run_twice_ends_with_its_worker() -> None:
    """Its client hears that it may have run."""
    lead = leading()
    lead.enqueue(Invoke(1, batch_of(1, 2, header=Header(JOB, FIRST, 0, at_most_once=True)), None))
    lead.on_pull(WORKER, Pull(5, 4), BEGIN)
    available_for(lead, BEGIN)
    [ended], _ = lead.lost(WORKER, BEGIN, died=True)
    assert (ended.ticket, ended.sequences, ended.statuses) == (1, [1, 2], [Status.UNKNOWN_FATE] * 2)


def test_an_idle_worker_has_nothing_of_what_was_cancelled() -> None:
    """What it was given a moment ago may still be on its way."""
    lead = leading()
    lead.on_pull(WORKER, Pull(5, 4), BEGIN)
    assert available_for(lead, BEGIN) == [WORKER]
    lead.cancel(JOB, {0})
    for late, has in ((0, 1), (1, 0)):
        lead.on_pull(WORKER, Pull(5, 4), BEGIN + REPEAT_AFTER_NS + late)
        assert lead.dispatch.workers[WORKER].has == has


def test_a_leader_that_is_not_heard_steps_aside_unless_it_has_slept() -> None:
    """What others sent it meanwhile may still be on its way."""
    for slept, steps_aside in ((0, True), (1, False)):
        policy = StepDownPolicy()
        assert not policy.should_step_down(False, BEGIN)
        assert policy.should_step_down(True, BEGIN + WAKE_UP_GRACE_NS + slept) == steps_aside

"""A job's client does as much for each worker in a large cluster as in a small one, and misses no fault for that."""

from __future__ import annotations

import cProfile
from itertools import product

import pytest

from palm.core.client.resending import Resender
from palm.core.event import ControlReceived, Event
from palm.core.message import Has, Instance, Peer, Pong, Refused, Status, WhoHas
from palm.core.peers.link import Link, serving
from palm.core.peers.pool import LinkPool
from palm.core.peers.subset import Subset
from palm.core.scheduling.send_window import without_full
from palm.core.text.names import BUILT_IN
from tests.core.fleet import Fleet, Load, fleet_with_faults
from tests.core.nodes import BEGIN, Client, instance_of
from tests.core.scheduling.windows import window_to
from tests.core.world import NS
from tests.support import examples
from tests.support.rare_states import reach

LOADS = {
    "backlog": Load(3, 1),
    "overdue": Load(1, 4),
    "overdue backlog": Load(3, 3),
    "overdue during a deploy": Load(3, 3, drained_count=2),
    "small window": Load(2, 1, window_per_worker=0.5),
    "coroutines": Load(4, 1, slots=0),
    "at most once": Load(3, 1, at_most_once=True),
    "bad input": Load(4, 1, failure_rate=0.2),
    "a third killed": Load(4, 1, killed_share=1 / 3),
}


def costs_per_worker(workers: int, load: Load) -> tuple[float, float]:
    """Return the frames of the whole cluster, and the Python calls of the client alone."""
    fleet, profile = Fleet(workers, load), cProfile.Profile(builtins=False, subcalls=False)
    post = fleet.client.post

    def profiled(event: Event) -> None:
        profile.runcall(post, event)

    fleet.client.post = profiled
    fleet.finish_job()
    return fleet.frames / workers, sum(entry.callcount for entry in profile.getstats()) / workers


@pytest.mark.parametrize("load", examples.sampled(LOADS, in_ci=["backlog", "overdue"]))
def test_frames_and_calls_for_each_worker_hardly_grow_from_20_workers_to_200(load: str) -> None:
    (few_frames, few_calls), (frames, calls) = costs_per_worker(20, LOADS[load]), costs_per_worker(200, LOADS[load])
    assert frames <= 1.5 * few_frames
    assert calls <= 1.5 * few_calls


def without_shortcuts(patch: pytest.MonkeyPatch) -> None:
    """Make the client ask every instance about an overdue message, and reconsider all of them at every busy reply."""
    patch.setattr(Resender, "_is_passed_on", lambda *_: True)
    patch.setattr(LinkPool, "is_routine", lambda *_: False)
    patch.setattr(Subset, "awaits_reply", property(lambda _: True, lambda *_: None), raising=False)


@pytest.mark.reaches("a function ran again", "a message's fate is unknown", "frames were saved")
def test_under_faults_every_function_runs_and_ends_as_if_the_client_asked_everybody() -> None:
    for seed in examples.thinned(range(examples.first_seed, examples.first_seed + examples.scaled(200))):
        fleet, thorough = fleet_with_faults(seed), fleet_with_faults(seed)
        fleet.finish_job()
        with pytest.MonkeyPatch.context() as patch:
            without_shortcuts(patch)
            thorough.finish_job()

        assert sorted(fleet.starts) == sorted(thorough.starts), f"seed {seed}"
        assert fleet.ends == thorough.ends, f"seed {seed}"
        assert not fleet.client.node.jobs[1].former_holders
        if len(fleet.starts) > len(fleet.ends):
            reach("a function ran again")
        if any(status == Status.UNKNOWN_FATE for _, status in fleet.ends.values()):
            reach("a message's fate is unknown")
        if fleet.frames < thorough.frames:
            reach("frames were saved")


def test_silent_member_of_a_subset_is_replaced_in_the_round_in_which_it_is_suspected() -> None:
    fleet = Fleet(10, Load(0.3, 60))
    fleet.run(NS)
    before = fleet.client.node.connected()
    fleet.crash(fleet.processes[before[0].instance.peer], is_supervised=False)

    fleet.run(3 * NS, until=lambda: before[0].suspected)
    fleet.run(NS // 100)

    assert len(fleet.client.node.connected()) == len(before) + 1


def test_overdue_message_is_asked_for_wherever_it_was_sent() -> None:
    """The network may have duplicated a message, so even an instance that has rejected it can be running it."""
    client = Client()
    peers = [client.up(index=index) for index in range(3)]
    client.open()
    client.offer(b"x")
    job = client.node.jobs[1]

    def holder() -> Peer:
        return job.open_messages[0].link.instance.peer

    first = holder()
    client.answer(0, peer=first, statuses=[Status.BUSY], payloads=[b""])
    client.alive(4.5, *peers)
    asked = {peer for peer in peers if any(isinstance(control, WhoHas) for control in client.controls_sent_to(peer))}
    client.post(ControlReceived(first, Has(7, 1, (0,))))
    client.alive(2, *peers)

    assert holder() != first and asked == {first, holder()}
    assert job.counts.retries == 0


def test_filter_of_serving_instances_agrees_with_each_link() -> None:
    refusals, pongs = (None, Refused("VERSION", "")), (None, Pong(1), Pong(1, unable=("f",)))
    records: list[Instance] = [instance_of("one", role=role) for role in ("", "worker", "leader")]
    for record, name, *state in product(records, ("f", "other", *BUILT_IN), refusals, pongs, *[(False, True)] * 3):
        link = Link(record, BEGIN)
        link.refused, link.pong, link.suspected, link.draining, link.superseded = state
        assert bool(serving(name, [link])) == (link.usable and record.has_function(name) and not link.cannot_run(name))


def test_filter_of_full_windows_keeps_every_window_with_room() -> None:
    for slots, extra, ceiling, in_flight in product((0, 1, 8, 40), (1, 7, 30), (5, 1000), range(72)):
        window = window_to(slots=slots)
        window.limit, window.ceiling, window.in_flight = slots + extra, ceiling, in_flight
        assert without_full([window], BEGIN) or not window.free_slots(BEGIN)

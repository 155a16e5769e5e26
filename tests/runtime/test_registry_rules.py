"""Rules 3, 9 and 12 of docs/internals/registry.md, which the runtime implements, on a faulty simulated registry."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from palm.core.event import Event, InstanceDown, InstancesListed, InstanceUp
from palm.core.message import Instance, Peer
from palm.ports.registry import Listing
from palm.runtime.registry.directory import Directory
from palm.runtime.registry.registration import RECONNECT_JITTER_NS, RENEW_INTERVAL_NS, Registration
from palm.sim.draws import Fixed
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Ends, Link
from palm.sim.registry.client import SimRegistry
from palm.sim.world import World
from palm.wire.record import encode_instance, instance_key
from tests.core.nodes import published
from tests.support.kernels import run_to_end
from tests.support.partitions import partition

S = NANOSECONDS


class Scene:
    """A registry, a writer of records, and the process under test."""

    def __init__(self, seed: int = 7) -> None:
        self.world = World(seed)
        self.kernel, self.registry = self.world.kernel, self.world.registry
        self.writer, self.near = self.world.host("writer"), self.world.host("near")
        self.events: list[Event] = []
        self.logged: list[str] = []

    def do(self, coroutine: Any) -> Any:
        return run_to_end(self.kernel, coroutine, self.kernel.now + 60 * S)

    def run(self, seconds: float) -> None:
        self.kernel.run(self.kernel.now + round(seconds * S))

    def follow(self, **options: Any) -> Directory:
        directory = Directory(self.near, "palm", self.events.append, log=self.logged.append, **options)
        directory.follow("one")
        self.run(0.5)
        return directory

    def put(self, number: int, **fields: Any) -> None:
        instance = instance_of(number, **fields)
        self.do(self.writer.registry.put(instance_key("palm", "one", instance.peer), encode_instance(instance)))

    def delete(self, number: int) -> None:
        self.do(self.writer.registry.delete(instance_key("palm", "one", instance_of(number).peer)))

    def alive(self) -> list[str]:
        """Return the live instances according to the events so far."""
        there: dict[str, None] = {}
        for event in self.events:
            if isinstance(event, InstanceUp):
                there[event.instance.peer] = None
            elif isinstance(event, InstanceDown):
                there.pop(event.peer, None)
        return sorted(there)


def instance_of(number: int, **fields: Any) -> Instance:
    peer = Peer(f"instance-{number:08d}")
    return published(server="one", peer=peer, address=f"tcp://127.0.0.1:{1000 + number}", functions=("f",), **fields)


def peers(*numbers: int) -> list[str]:
    return [instance_of(number).peer for number in numbers]


def test_rule_03_listing_precedes_changes() -> None:
    """Existing instances come first, then `InstancesListed`, and then each change once."""
    scene = Scene()
    scene.put(1)
    scene.follow()
    scene.put(2)
    scene.run(0.5)
    scene.put(2, draining=True)
    scene.delete(1)
    scene.run(0.5)
    shown = [event.instance.peer if isinstance(event, InstanceUp) else type(event).__name__ for event in scene.events]
    assert shown == [*peers(1), "InstancesListed", *peers(2), *peers(2), "InstanceDown"]
    assert scene.alive() == peers(2) and scene.events[1] == InstancesListed("one")


def test_rule_03_differences_including_deletes_are_delivered_after_compaction() -> None:
    """One instance leaves and one joins while the watcher is cut off. Both changes arrive once."""
    scene = Scene()
    scene.put(1)
    scene.put(2)
    scene.follow()
    cut = partition(scene.world.network, "near", "registry")
    scene.run(3)
    scene.delete(1)
    scene.put(3)
    scene.registry.compact()
    scene.run(5)
    assert scene.alive() == peers(1, 2)
    scene.world.network.remove_rule(cut)
    scene.run(8)
    assert scene.alive() == peers(2, 3)
    assert sum(isinstance(event, InstanceDown) for event in scene.events) == 1
    assert sum(isinstance(event, InstanceUp) for event in scene.events) == 3


def test_view_follows_a_registry_that_lost_its_data() -> None:
    """Revisions restart, so missing instances are removed and changed records are applied."""
    scene = Scene()
    for number in (1, 2, 2, 2, 2):
        scene.put(number, pid=1)
    scene.follow()
    scene.registry.lose_data()
    scene.registry.up()
    scene.put(2, pid=2)
    scene.run(5)
    scene.put(3)
    scene.run(1)
    assert scene.alive() == peers(2, 3)
    latest = [event.instance for event in scene.events if isinstance(event, InstanceUp)]
    assert [one.pid for one in latest if one.peer == peers(2)[0]] == [1, 2]


def hide(scene: Scene, change: Callable[[], None]) -> None:
    """Make a change that the registry hides from its watchers."""
    etcd = scene.registry.etcd
    read = etcd.watch_read

    def hiding(stream: int) -> list[Any]:
        return [answer for answer in read(stream) if not answer.events]

    etcd.watch_read = hiding  # type: ignore[method-assign] the injected fault
    change()
    etcd.watch_read = read  # type: ignore[method-assign]


def test_rule_12_missed_event_is_detected_counted_and_repaired() -> None:
    """A periodic listing finds a delete that the watch missed, even if the registry was down when the previous listing
    was due.
    """
    scene = Scene()
    scene.put(1)
    scene.follow(resync_ns=30 * S)
    scene.run(28)
    scene.registry.down()
    scene.run(20)
    scene.registry.up()
    scene.run(5)
    hide(scene, lambda: scene.delete(1))
    scene.run(5)
    assert scene.alive() == peers(1) and not any("missed" in line for line in scene.logged)
    scene.run(35)
    assert scene.alive() == []
    assert sum("missed 1 changes" in line for line in scene.logged) == 1


def test_late_listing_does_not_undo_newer_watch_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """While a hidden event is being repaired, one instance leaves and another joins."""
    scene = Scene()
    scene.put(1)
    scene.follow(resync_ns=30 * S)
    hide(scene, lambda: scene.put(2))
    get = SimRegistry.get

    async def late(self: SimRegistry, prefix: str) -> Listing:
        listing = await get(self, prefix)
        await scene.near.sleep(S)
        return listing

    monkeypatch.setattr(SimRegistry, "get", late)
    scene.run(33)
    assert scene.alive() == peers(1)
    scene.delete(1)
    scene.put(3)
    scene.run(2)
    assert scene.alive() == peers(2, 3)


def test_invalid_record_is_skipped() -> None:
    scene = Scene()
    scene.do(scene.writer.registry.put("/palm/palm/instances/one/x", b"garbage"))
    scene.put(1)
    scene.follow()
    assert scene.alive() == peers(1)


def register(scene: Scene, **callbacks) -> Registration:
    registration = Registration(
        scene.near, "/palm/palm/instances/one/x", b"record", log=scene.logged.append, **callbacks
    )
    scene.do(registration.start())
    return registration


def records(scene: Scene) -> int:
    return len(scene.do(scene.writer.registry.get("/palm/palm/instances/one/")).records)


def test_rule_09_record_stays_while_its_owner_lives() -> None:
    """A minute of renewals, one every 1.5 s, needs only one registration."""
    scene = Scene()
    renewals = list[int]()
    registration = register(scene, on_renewed=lambda: renewals.append(scene.near.now()))
    scene.run(60)
    assert records(scene) == 1 and registration.registrations == 1 and 35 < len(renewals) <= 40


def test_rule_09_validity_counts_from_when_the_last_successful_renewal_was_sent() -> None:
    """During a partition, the local estimate of the expiry comes before the real one."""
    scene = Scene()
    registration = register(scene)
    scene.run(10)
    partition(scene.world.network, "near", "registry")
    valid_until = registration.valid_until
    while records(scene):
        scene.run(0.05)
    assert scene.near.now() - 2 * S < valid_until <= scene.near.now()


def test_rule_09_slow_response_does_not_delay_the_next_renewal() -> None:
    """Renewals are scheduled from the time that the previous one was sent."""
    scene = Scene()
    scene.world.network.link(Ends("near", "registry", True), Link(Fixed(S // 10)))
    ends: list[int] = []
    registration = register(scene, on_renewed=lambda: ends.append(registration.valid_until))
    scene.run(10)
    assert len(ends) > 4
    assert {later - earlier for earlier, later in zip(ends, ends[1:], strict=False)} == {RENEW_INTERVAL_NS}


def test_rule_09_lost_lease_causes_one_new_registration_with_jitter() -> None:
    """The length of the outage does not matter."""
    returned = []
    for seed in range(8):
        scene = Scene(seed)
        registration = register(scene)
        cut = partition(scene.world.network, "near", "registry")
        scene.run(60)
        assert records(scene) == 0
        scene.world.network.remove_rule(cut)
        began = scene.near.now()
        while not records(scene):
            scene.run(0.01)
        returned.append((scene.near.now() - began) / S)
        scene.run(5)
        assert records(scene) == 1 and registration.registrations == 2
    assert max(returned) - min(returned) > 0.2 * RECONNECT_JITTER_NS / S
    assert max(returned) < 5 + 2 * RECONNECT_JITTER_NS / S


def test_rule_09_crash_revokes_nothing() -> None:
    """The record stays until its lease expires."""
    scene = Scene()
    register(scene)
    scene.near.crash()
    scene.run(1)
    assert records(scene) == 1
    scene.run(6)
    assert records(scene) == 0


def test_clean_shutdown_deletes_the_record_at_once() -> None:
    scene = Scene()
    registration = register(scene)
    scene.do(registration.aclose())
    assert records(scene) == 0


def test_update_during_an_outage_is_written_after_recovery() -> None:
    """The newest value wins."""
    scene = Scene()
    registration = register(scene)
    scene.registry.down()
    scene.do(registration.update(b"draining"))
    scene.run(20)
    scene.registry.up()
    scene.run(20)
    (record,) = scene.do(scene.writer.registry.get("/palm/palm/instances/one/")).records
    assert record.value == b"draining"

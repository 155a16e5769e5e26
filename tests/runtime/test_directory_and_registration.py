"""Silent failure modes of the directory and registration: invalid records, and planted bugs that remove their
safeguards.

`test_registry_rules` covers their behaviour under registry faults.
"""

from __future__ import annotations

import re
from typing import Any

import pytest

from palm.core.event import Event, InstanceDown, InstancesListed, InstanceUp
from palm.core.message import Instance, Peer
from palm.errors import NameTaken
from palm.fake_etcd.member import Etcd
from palm.runtime.client.engine import ClientEngine
from palm.runtime.registry.directory import Directory
from palm.runtime.registry.registration import Registration
from palm.sim.kernel import NANOSECONDS
from palm.sim.world import World
from palm.wire.etcd import (
    LeaseLeasesRequest,
    PutRequest,
    WatchResponse,
)
from palm.wire.record import encode_instance, instance_key, instances_prefix, kind_key
from palm.wire.secure_record import encode_state, secure_key
from tests.core.nodes import published
from tests.support.kernels import run_to_end
from tests.support.partitions import heal, partition
from tests.support.planted import planted

S = NANOSECONDS


class LossyEtcd(Etcd):
    """An etcd with a bug that real ones had: it does not notify watchers of the keys in `hidden`."""

    def __init__(self) -> None:
        super().__init__()
        self.hidden: set[bytes] = set()

    def watch_read(self, stream: int) -> list[WatchResponse]:
        answers = []
        for answer in super().watch_read(stream):
            if not any(event.kv.key in self.hidden for event in answer.events):
                answers.append(answer)
        return answers


class Scene:
    def __init__(self) -> None:
        self.world = World(7)
        self.kernel, self.registry = self.world.kernel, self.world.registry
        self.etcd = self.registry.etcd = LossyEtcd()
        self.writer, self.near = self.world.host("writer"), self.world.host("near")
        self.events: list[Event] = []
        self.logged: list[str] = []
        self.directory = Directory(self.near, "palm", self.events.append, log=self.logged.append)

    def do(self, coroutine: Any) -> Any:
        return run_to_end(self.kernel, coroutine, self.kernel.now + 60 * S)

    def run(self, seconds: float) -> None:
        self.kernel.run(self.kernel.now + round(seconds * S))

    def put(self, instance: Instance, value: bytes | None = None) -> None:
        key = instance_key("palm", instance.server, instance.peer)
        self.do(self.writer.registry.put(key, encode_instance(instance) if value is None else value))

    def records(self, server: str = "one") -> int:
        return len(self.do(self.writer.registry.get(instances_prefix("palm", server))).records)

    def ups(self) -> list[str]:
        return [event.instance.peer for event in self.events if isinstance(event, InstanceUp)]

    def gaps(self) -> int:
        """Return the number of missed changes that the directory has logged."""
        return sum(int(count) for line in self.logged for count in re.findall(r"missed (\d+) changes", line))

    def downs(self) -> list[str]:
        return [event.peer for event in self.events if isinstance(event, InstanceDown)]


def instance_of(server: str, number: int, **fields: Any) -> Instance:
    peer = Peer(f"{server}-{number:012d}")
    return published(server=server, peer=peer, address=f"tcp://127.0.0.1:{1000 + number}", functions=("f",), **fields)


ONE, TWO = instance_of("one", 1), instance_of("one", 2)


def test_servers_with_a_common_name_prefix_are_not_confused() -> None:
    scene = Scene()
    scene.put(instance_of("one2", 1))
    scene.put(ONE)
    scene.directory.follow("one")
    scene.run(1)
    scene.put(instance_of("one2", 2))
    scene.run(1)
    assert scene.ups() == [ONE.peer]


def test_following_twice_reports_each_instance_once() -> None:
    """A later follower gets the current instances again."""
    scene = Scene()
    scene.put(ONE)
    scene.directory.follow("one")
    scene.directory.follow("one")
    scene.run(1)
    assert scene.events == [InstanceUp(ONE), InstancesListed("one")]
    scene.directory.follow("one")
    assert scene.events[2:] == [InstanceUp(ONE), InstancesListed("one")]


def test_registry_that_lost_its_data_is_listed_again() -> None:
    """If it has reached the same revision when the watch resumes, only a listing reveals the loss."""
    scene = Scene()
    scene.put(ONE)
    engine = ClientEngine(scene.near, can_be_secure=True)
    scene.do(engine.start())
    engine.directory.follow("one")
    scene.run(1)
    assert list(engine.directory.view["one"]) == [ONE.peer]
    scene.registry.lose_data()
    key = instance_key("palm", "one", TWO.peer).encode()
    scene.registry.etcd.call(PutRequest(key=secure_key("palm").encode(), value=encode_state("on")), scene.kernel.now)
    for written in (key, *(b"/other/%d" % number for number in range(50))):
        scene.registry.etcd.call(PutRequest(key=written, value=encode_instance(TWO)), scene.kernel.now)
    scene.registry.up()
    scene.run(5)
    assert list(engine.directory.view["one"]) == [TWO.peer] and engine.is_in_secure_cluster
    scene.do(engine.aclose())
    assert engine.driver.is_closed


def test_registry_that_is_down_at_first_is_listed_when_it_recovers() -> None:
    """`InstancesListed` is not posted before a listing has succeeded."""
    scene = Scene()
    scene.put(ONE)
    scene.registry.down()
    scene.directory.follow("one")
    scene.run(20)
    assert scene.events == [] and scene.logged[0].startswith("registry: ")
    scene.registry.up()
    scene.run(10)
    assert scene.events == [InstanceUp(ONE), InstancesListed("one")]


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(
    "value",
    [
        b"garbage",
        b"",
        b"[" * 3_000,
        encode_instance(ONE).replace(b'"pid":0', b'"pid":1e999'),
        encode_instance(ONE) + b" " * 300_000,
        encode_instance(TWO),
    ],
)
def test_invalid_record_is_counted_and_skipped(value: bytes, when: str) -> None:
    """The next record is still read, from a listing or a watch."""
    scene = Scene()
    if when == "before":
        scene.put(ONE, value)
    scene.directory.follow("one")
    scene.run(1)
    if when == "after":
        scene.put(ONE, value)
    scene.put(TWO)
    scene.run(1)
    assert scene.ups() == [TWO.peer]


def test_record_that_becomes_invalid_removes_its_instance() -> None:
    """The watch agrees with a listing, so this does not count as a gap."""
    scene = Scene()
    scene.put(ONE)
    scene.directory.follow("one")
    scene.run(1)
    scene.put(ONE, b"garbage")
    scene.run(1)
    assert scene.downs() == [ONE.peer]
    scene.run(70)
    assert scene.gaps() == 0
    scene.put(ONE)
    scene.run(1)
    assert scene.ups() == [ONE.peer] * 2


def test_rewriting_an_unchanged_record_causes_no_event() -> None:
    """An instance that registers again with the same record never left."""
    scene = Scene()
    scene.put(ONE)
    scene.directory.follow("one")
    scene.run(1)
    scene.put(ONE)
    scene.run(1)
    assert scene.ups() == [ONE.peer]


def hide_a_put() -> Scene:
    """Put a record that the watch misses, and run for two resync rounds."""
    scene = Scene()
    scene.directory.follow("one")
    scene.run(1)
    scene.etcd.hidden.add(instance_key("palm", "one", ONE.peer).encode())
    scene.put(ONE)
    scene.run(70)
    return scene


def test_hidden_put_is_detected_counted_once_and_repaired() -> None:
    """This is rule 12 for puts. `test_registry_rules` covers deletes."""
    scene = hide_a_put()
    assert scene.ups() == [ONE.peer] and scene.gaps() == 1


def test_without_the_repair_a_hidden_put_stays_hidden() -> None:
    """This planted bug shows that the previous test can fail."""
    with planted("gap-seen-and-left"):
        assert hide_a_put().ups() == []


def test_late_events_do_not_count_as_a_gap() -> None:
    """A watch that lags by a second is only slow, so nothing is counted or reported twice."""
    scene = Scene()
    scene.directory = Directory(scene.near, "palm", scene.events.append, resync_ns=1 * S, log=scene.logged.append)
    scene.directory.follow("one")
    scene.run(1)
    scene.registry.lag_watch(1_000_000_000)
    for number in range(20):
        scene.put(instance_of("one", number))
        scene.run(0.3)
    scene.run(5)
    assert len(scene.ups()) == len(set(scene.ups())) == 20 and scene.gaps() == 0


def test_no_events_after_close() -> None:
    scene = Scene()
    scene.directory.follow("one")
    scene.run(1)
    scene.do(scene.directory.aclose())
    scene.events.clear()
    scene.put(ONE)
    scene.run(70)
    assert scene.events == []


# -- the process's own record -----------------------------------------------------------------------------------------


def lose_the_lease() -> tuple[Scene, Registration]:
    """Revoke the lease of a healthy process, as an operator might."""
    scene = Scene()
    registration = Registration(scene.near, instance_key("palm", "one", ONE.peer), encode_instance(ONE))
    scene.do(registration.start())
    scene.run(3)
    assert registration.lease is not None
    scene.registry.expire(registration.lease)
    scene.run(0.1)
    assert scene.records() == 0
    scene.run(30)
    return scene, registration


def test_revoked_lease_causes_one_new_registration() -> None:
    """The loss is detected at the next renewal."""
    scene, registration = lose_the_lease()
    assert scene.records() == 1 and registration.registrations == 2


def test_without_loss_detection_the_record_never_returns() -> None:
    """This planted bug shows that the previous test can fail."""
    with planted("no-return-after-a-lost-lease"):
        scene, registration = lose_the_lease()
    assert scene.records() == 0 and registration.registrations == 1


def test_moved_record_keeps_its_lease() -> None:
    """Nothing remains under the old key."""
    scene = Scene()
    registration = Registration(scene.near, instance_key("palm", "one", ONE.peer), encode_instance(ONE))
    scene.do(registration.start())
    key = instance_key("palm", "two", ONE.peer)
    assert scene.do(registration.move(key)) and scene.records() == 0
    [record] = scene.do(scene.near.registry.get(key)).records
    assert record.lease == registration.lease and record.value == encode_instance(ONE)


def claim(scene: Scene, number: int, kind: str, logged: list[str], *, maps: bool = False) -> Registration:
    """Return a registration that reserves the server's name for its kind."""
    instance = instance_of("one", number, kind=kind, maps=maps, host=f"host-{number}", pid=number)
    host = scene.world.host(f"host-{number}")
    registration = Registration(host, instance_key("palm", "one", instance.peer), b"", log=logged.append)
    scene.do(registration.update(encode_instance(instance), claims=("palm", instance)))
    return registration


def test_reduction_cannot_share_a_name_with_a_map_reduce() -> None:
    """Both are published with the same kind, but neither could merge the other's tables."""
    scene = Scene()
    scene.do(claim(scene, 1, "ReduceServer", [], maps=True).start())
    with pytest.raises(NameTaken, match=r"'one' is a MapReduceServer: .* this is a ReduceServer"):
        scene.do(claim(scene, 2, "ReduceServer", []).start())


def test_name_is_free_for_another_kind_once_all_instances_have_left() -> None:
    """A rejected instance is told who has the name, and leaves no lease. An instance that lost its lease may find the
    name taken.
    """
    scene, logged = Scene(), list[str]()
    scene.put(instance_of("one", 9), b"garbage")
    first, second = (claim(scene, number, "RegisteredServer", logged) for number in (1, 2))
    other = claim(scene, 3, "ButterflyServer", logged)
    for one in (first, second):
        scene.do(one.start())
    scene.do(first.aclose())
    with pytest.raises(NameTaken, match=r"'one' is a RegisteredServer: one-000000000002 on host-2 \(pid 2\) serves f"):
        scene.do(other.start())
    assert len(scene.etcd.call(LeaseLeasesRequest(), scene.kernel.now).leases) == 1
    assert second.lease is not None and logged == []
    scene.registry.expire(second.lease)
    scene.do(other.start())
    scene.run(5)
    assert second.lease is None and "'one' is a ButterflyServer: one-000000000003" in logged[-1]


def test_stale_kind_record_does_not_reserve_the_name() -> None:
    """The last instance has died, but the key with its kind remains."""
    scene, logged = Scene(), list[str]()
    scene.do(scene.near.registry.put(kind_key("palm", "one"), b"SinkServer"))
    one = claim(scene, 1, "RegisteredServer", logged)
    scene.do(one.start())
    assert scene.records() == 1


def test_record_with_a_lost_response_is_written_again() -> None:
    """Writing it twice is harmless, and the retry is logged."""
    scene, logged = Scene(), list[str]()
    one = claim(scene, 1, "RegisteredServer", logged)
    scene.do(one.start())
    moving = instance_of("one", 1, kind="RegisteredServer", moving=True)
    scene.registry.lose_write_responses(1, "none")
    scene.do(one.update(encode_instance(moving), claims=("palm", moving)))
    assert len(logged) == 1 and logged[0].startswith("registry: ")
    [record] = scene.do(scene.near.registry.get(one.key)).records
    assert record.value == encode_instance(moving)
    scene.registry.down()
    scene.do(one.update(encode_instance(moving), claims=("palm", moving)))
    assert logged[-1].startswith(f"record {one.key} was not updated: ")


def test_registration_state_is_logged_during_an_outage() -> None:
    """One warning says that the instance cannot be discovered, and another gives the duration on recovery. Retries go
    to the log.
    """
    scene, logged, warned, received = Scene(), list[str](), list[str](), list[str]()
    registration = Registration(
        scene.near,
        "/palm/palm/x",
        b"x",
        log=logged.append,
        warn=warned.append,
        on_renewed=lambda: received.append("renewed"),
        on_silence=lambda error: received.append("silence"),
    )
    scene.do(registration.start())
    assert received == [] and 2 * S < registration.reachable_until - scene.near.now() < 3 * S
    scene.registry.down()
    scene.run(3)
    assert received[-1] == "silence" and warned == []
    scene.do(registration.update(b"y"))
    assert "/palm/palm/x was not updated" in logged[-1] and not scene.do(registration.move("/palm/palm/y"))
    assert registration.lease is not None
    scene.registry.up()
    scene.registry.expire(registration.lease)
    while registration.lease is not None:
        scene.run(0.01)
    assert received[-1] == "renewed"
    received.clear()
    assert not scene.do(registration.move("/palm/palm/y"))
    scene.registry.down()
    scene.run(20)
    assert {*received} == {"silence"} and any(line.startswith("registry: ") for line in logged)
    assert warned == ["the lease of /palm/palm/x was lost; it cannot be discovered until it registers again"]
    scene.do(registration.update(b"z"))
    scene.registry.up()
    scene.run(10)
    assert re.fullmatch(r"the lease of .* was lost; it is registered again after 2\d\.\d s", warned[1])
    assert received[-1] == "renewed" and scene.do(scene.near.registry.get("/palm/palm/x")).records[0].value == b"z"
    scene.registry.down()
    scene.do(registration.aclose())
    assert "/palm/palm/x could not be deleted and will expire within 5 s" in logged[-1]
    received.clear()
    scene.run(5)
    assert received == [], "it has ended"


def test_short_outage_keeps_the_lease_and_registration() -> None:
    scene = Scene()
    registration = Registration(scene.near, instance_key("palm", "one", ONE.peer), encode_instance(ONE))
    scene.do(registration.start())
    lease = registration.lease
    scene.registry.down()
    scene.run(2.5)
    scene.registry.up()
    scene.run(30)
    assert registration.lease == lease and registration.registrations == 1 and scene.records() == 1


def test_mass_reregistration_is_spread_by_jitter() -> None:
    """The registrations spread over about a second, which avoids a thundering herd."""
    scene = Scene()
    registrations = []
    for number in range(40):
        instance = instance_of("one", number)
        host = scene.world.host(f"host-{number}")
        registration = Registration(host, instance_key("palm", "one", instance.peer), encode_instance(instance))
        scene.do(registration.start())
        registrations.append(registration)
    scene.run(3)
    partition(scene.world.network, "*", "registry")
    scene.run(20)
    heal(scene.world.network)
    back_at: list[float] = []
    began = scene.kernel.now
    while len(back_at) < 40 and scene.kernel.now < began + 20 * S:
        scene.run(0.01)
        back = sum(registration.registrations == 2 for registration in registrations)
        back_at += [(scene.kernel.now - began) / S] * (back - len(back_at))
    assert len(back_at) == 40 and max(back_at) < 10 and scene.records() == 40
    busiest = max(sum(1 for at in back_at if start <= at < start + 0.1) for start in back_at)
    assert busiest <= 20, "half of them within a tenth of a second would be a herd"

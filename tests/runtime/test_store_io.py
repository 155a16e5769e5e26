"""Who may write the record of a store's replica set, on a simulated registry."""

from __future__ import annotations

from palm.core.effect import Drained, LogWarning, Persist, ReadReplicaSet, WriteReplicaSet
from palm.core.event import Event, Persisted, ReplicaSetRead, ReplicaSetWritten
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import Replica
from palm.core.store_data.protocol import Op, Request
from palm.core.store_data.rows import LogEntry, Position, StoreMember, StoreRecord
from palm.ports.registry import Compare, Delete
from palm.ports.storage import CHUNK_BYTES
from palm.runtime.store_io import RETRY_DELAY_NS, StoreIO
from palm.sim.kernel import NANOSECONDS
from palm.sim.storage import Disk, SimStorage
from tests.core.cast import JOB
from tests.runtime.test_terms import KEY, Candidate, Scene

RECORD = StoreRecord(3, (StoreMember("copy-of-a-test-00", False, "one-0-0000000000", "far"),))


class Keeper:
    def __init__(self, scene: Scene, one: Candidate, storage: SimStorage | None = None) -> None:
        self.said: list[Event] = []
        self.logged, self.warned = list[str](), list[str]()
        self.store_io = StoreIO(
            one.host,
            "/palm/palm/stores/one",
            KEY,
            self.said.append,
            election=lambda: one.election,
            storage=storage,
            log=self.logged.append,
            warn=self.warned.append,
        )
        self.scene = scene
        self.offset_ns = one.host.wall() - one.host.now()

    def does(self, effect: ReadReplicaSet | WriteReplicaSet | Persist) -> Event:
        assert self.store_io.perform(effect)
        self.scene.run(0.5)
        return self.said.pop()


def test_only_the_leader_can_update_the_replica_set_and_only_from_the_revision_it_read() -> None:
    """Otherwise a deposed leader that is unaware of it could acknowledge writes alongside the new one."""
    scene = Scene("a", "b")
    [leader] = [one for one in scene.all if one.term]
    [other] = [one for one in scene.all if not one.term]
    term, keeper = leader.term, Keeper(scene, leader)
    assert keeper.does(ReadReplicaSet(term)) == ReplicaSetRead(term, None, 0, wall_offset_ns=keeper.offset_ns)
    written = keeper.does(WriteReplicaSet(term, RECORD, 0))
    assert isinstance(written, ReplicaSetWritten) and written.revision
    assert keeper.does(ReadReplicaSet(term)) == ReplicaSetRead(
        term, RECORD, written.revision, wall_offset_ns=keeper.offset_ns
    )
    assert keeper.does(WriteReplicaSet(term, RECORD, 0)) == ReplicaSetWritten(term, RECORD, None)
    assert keeper.does(WriteReplicaSet(term - 1, RECORD, written.revision)) == ReplicaSetWritten(term - 1, RECORD, None)

    held = Compare(key=KEY, target="version", operator=">", value=0)
    gone = other.host.registry.transact([held], [Delete(key=KEY)])
    scene.world.kernel.complete(gone, scene.world.kernel.now + NANOSECONDS)
    assert leader.term == term, "it has not heard of its end"
    assert keeper.does(WriteReplicaSet(term, RECORD, written.revision)) == ReplicaSetWritten(term, RECORD, None)


def test_disk_keeps_its_name_and_data() -> None:
    """This holds for any later owner and any number of pieces. The name is assigned at the first start."""
    scene, disk = Scene("a", "b", "c"), Disk()
    names = []
    for version, one in enumerate(scene.all):
        keeper = Keeper(scene, one, SimStorage(one.host, disk))
        name, store = scene.world.kernel.complete(keeper.store_io.load())
        names.append(name)
        assert store.version == len(store) == version
        copy = Replica(name, store if version else StoreContent.empty(3), durable=True)
        request = Request(Op.SET, f"k{version}", b"x" * CHUNK_BYTES)
        copy.apply(LogEntry(Position(3, version + 1), request, JOB, version))
        assert len(list(copy.store.entries_since(Position(3, version)) or ())) == 1, (
            "others that are as far need only that"
        )
        [persist] = copy.start_write()
        assert keeper.store_io.perform(persist)
        scene.world.kernel.complete(keeper.store_io.aclose())
        assert keeper.said == [Persisted(persist.write_id, "")], "it ends what it has begun"
    assert len(set(names)) == 1 and names[0].startswith("disk-")


def test_failed_registry_request_is_logged_and_retried() -> None:
    """Failures that need an operator are warnings."""
    scene = Scene("a")
    [one], registry, complete = scene.all, scene.world.registry, scene.world.kernel.complete
    keeper = Keeper(scene, one)
    assert keeper.store_io.perform(LogWarning("look here")) and keeper.warned == ["look here"]
    assert (
        keeper.does(ReadReplicaSet(one.term)) == ReplicaSetRead(one.term, None, 0, wall_offset_ns=keeper.offset_ns)
        and keeper.logged == []
    )
    assert keeper.store_io.perform(WriteReplicaSet(one.term, RECORD, 7))
    scene.run((RETRY_DELAY_NS - 1) / NANOSECONDS)
    assert keeper.said == []
    scene.run(0.1)
    assert keeper.said.pop() == ReplicaSetWritten(one.term, RECORD, None) and keeper.logged == []
    written = complete(one.host.registry.put(keeper.store_io.key, b"no record"))
    assert keeper.does(ReadReplicaSet(one.term)) == ReplicaSetRead(
        one.term, None, written, wall_offset_ns=keeper.offset_ns
    )
    assert "is not a valid store record" in keeper.logged.pop()
    registry.down()
    for effect in (WriteReplicaSet(one.term, RECORD, written), ReadReplicaSet(one.term)):
        assert keeper.store_io.perform(effect)
        scene.run(15)
        assert keeper.logged.pop().startswith("store: ")
    complete(keeper.store_io.close_record(RECORD, one.term), scene.world.kernel.now + 20 * NANOSECONDS)
    assert any("was not updated" in line for line in keeper.logged)
    registry.up()
    scene.run(10)
    assert ReplicaSetRead(one.term, None, written, wall_offset_ns=keeper.offset_ns) in keeper.said


def test_ending_a_store_closes_the_existing_record() -> None:
    """The instance need not have written the record itself. After the registry loses its data, the record is reported
    as untrustworthy.
    """
    scene = Scene("a")
    [one], complete = scene.all, scene.world.kernel.complete
    keeper = Keeper(scene, one)
    keeper.does(WriteReplicaSet(one.term, RECORD, 0))
    keeper = Keeper(scene, one)
    assert isinstance(found := keeper.does(ReadReplicaSet(one.term)), ReplicaSetRead) and found.record == RECORD
    complete(keeper.store_io.close_record(StoreRecord(3, (), closed=True), one.term))
    assert isinstance(found := keeper.does(ReadReplicaSet(one.term)), ReplicaSetRead) and found.record == StoreRecord(
        3, (), closed=True
    )
    scene.lose_data()
    scene.run(10)
    assert keeper.does(ReadReplicaSet(one.term)) == ReplicaSetRead(
        one.term, None, 0, registry_lost_data=True, wall_offset_ns=keeper.offset_ns
    )
    assert not keeper.store_io.perform(Drained()) and len(keeper.store_io._tasks) == 1
    scene.world.registry.down()
    assert keeper.store_io.perform(ReadReplicaSet(one.term))
    complete(keeper.store_io.aclose())
    scene.world.registry.up()
    scene.run(10)
    assert keeper.said == [], "it has ended"

"""The conditions for writing the record of a store's replica set, on a simulated registry."""

from __future__ import annotations

from functools import partial

from palm.core.effect import Drained, LogWarning, Persist, ReadReplicaSet, WriteReplicaSet
from palm.core.event import Event, Persisted, ReplicaSetRead, ReplicaSetWritten
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import Replica
from palm.core.store_data.protocol import Op, StoreRequest
from palm.core.store_data.rows import LogEntry, Position, StoreMember, StoreRecord
from palm.ports.registry import Compare, Delete
from palm.ports.storage import CHUNK_BYTES
from palm.runtime.saved_store import SavedStore
from palm.runtime.store_io import RETRY_DELAY_NS, StoreIO
from palm.sim.kernel import NANOSECONDS
from palm.sim.storage import Disk, SimStorage
from tests.core.nodes import BEGIN, JOB
from tests.core.store_primary import OWN
from tests.core.store_world import Process
from tests.runtime.test_terms import KEY, Candidate, Scene
from tests.support.kernels import run_to_end

RECORD = StoreRecord(3, (StoreMember("copy-of-a-test-00", False, "one-0-0000000000", "far"),))


class Primary:
    def __init__(self, scene: Scene, candidate: Candidate, storage: SimStorage | None = None) -> None:
        self.events: list[Event] = []
        self.logged, self.warned = list[str](), list[str]()
        node = Process(OWN, None, BEGIN).node
        saved = SavedStore(
            candidate.host, "palm", "one", node, None, is_registry_local=False, announce=print, warn=self.warned.append
        )
        self.store_io = StoreIO(
            candidate.host,
            "/palm/palm/stores/one",
            self.events.append,
            post_now=self.events.append,
            election=candidate.election,
            node=node,
            saved=saved,
            storage=storage,
            log=self.logged.append,
            warn=self.warned.append,
        )
        self.scene = scene
        self.offset_ns = candidate.host.wall() - candidate.host.now()

    def perform(self, effect: ReadReplicaSet | WriteReplicaSet | Persist) -> Event:
        self.store_io.perform(effect)
        self.scene.run(0.5)
        return self.events.pop()


def test_only_the_leader_can_update_the_replica_set_and_only_from_the_revision_it_read() -> None:
    """Otherwise a deposed leader that is unaware of it could acknowledge writes alongside the new one."""
    scene = Scene("a", "b")
    [leader] = [candidate for candidate in scene.all if candidate.term]
    [other] = [candidate for candidate in scene.all if not candidate.term]
    term, primary = leader.term, Primary(scene, leader)
    assert primary.perform(ReadReplicaSet(term)) == ReplicaSetRead(term, None, 0, wall_offset_ns=primary.offset_ns)
    written = primary.perform(WriteReplicaSet(term, RECORD, 0))
    assert isinstance(written, ReplicaSetWritten) and written.revision
    assert primary.perform(ReadReplicaSet(term)) == ReplicaSetRead(
        term, RECORD, written.revision, wall_offset_ns=primary.offset_ns
    )
    assert primary.perform(WriteReplicaSet(term, RECORD, 0)) == ReplicaSetWritten(term, RECORD, None)
    assert primary.perform(WriteReplicaSet(term - 1, RECORD, written.revision)) == ReplicaSetWritten(
        term - 1, RECORD, None
    )

    held = Compare(key=KEY, target="version", operator=">", value=0)
    gone = other.host.registry.transact([held], [Delete(key=KEY)])
    run_to_end(scene.world.kernel, gone, scene.world.kernel.now + NANOSECONDS)
    assert leader.term == term, "it has not heard of its end"
    assert primary.perform(WriteReplicaSet(term, RECORD, written.revision)) == ReplicaSetWritten(term, RECORD, None)


def test_disk_keeps_its_name_and_data() -> None:
    """This holds for any later owner and any number of pieces. The name is assigned at the first start."""
    scene, disk = Scene("a", "b", "c"), Disk()
    names = []
    for version, candidate in enumerate(scene.all):
        primary = Primary(scene, candidate, SimStorage(candidate.host, disk))
        name, store = run_to_end(scene.world.kernel, primary.store_io.load())
        names.append(name)
        assert store.version == len(store) == version
        copy = Replica(name, store if version else StoreContent.empty(3), durable=True)
        request = StoreRequest(Op.SET, f"k{version}", b"x" * CHUNK_BYTES)
        copy.apply(LogEntry(Position(3, version + 1), request, JOB, version))
        assert len(list(copy.store.entries_since(Position(3, version)) or ())) == 1, (
            "an up-to-date replica needs only the new row"
        )
        [persist] = copy.start_write()
        primary.store_io.perform(persist)
        run_to_end(scene.world.kernel, primary.store_io.aclose())
        assert primary.events == [Persisted(persist.write_id, "")], "pending writes finish before closing"
    assert len(set(names)) == 1 and names[0].startswith("disk-")


def test_failed_registry_request_is_logged_and_retried() -> None:
    """Failures that need an operator are warnings."""
    scene = Scene("a")
    [candidate], registry, complete = scene.all, scene.world.registry, partial(run_to_end, scene.world.kernel)
    primary = Primary(scene, candidate)
    primary.store_io.perform(LogWarning("look here"))
    assert primary.warned == ["look here"]
    assert (
        primary.perform(ReadReplicaSet(candidate.term))
        == ReplicaSetRead(candidate.term, None, 0, wall_offset_ns=primary.offset_ns)
        and primary.logged == []
    )
    primary.store_io.perform(WriteReplicaSet(candidate.term, RECORD, 7))
    scene.run((RETRY_DELAY_NS - 1) / NANOSECONDS)
    assert primary.events == []
    scene.run(0.1)
    assert primary.events.pop() == ReplicaSetWritten(candidate.term, RECORD, None) and primary.logged == []
    written = complete(candidate.host.registry.put(primary.store_io.key, b"no record"))
    assert primary.perform(ReadReplicaSet(candidate.term)) == ReplicaSetRead(
        candidate.term, None, written, wall_offset_ns=primary.offset_ns
    )
    assert "is not a valid store record" in primary.logged.pop()
    registry.down()
    for effect in (WriteReplicaSet(candidate.term, RECORD, written), ReadReplicaSet(candidate.term)):
        primary.store_io.perform(effect)
        scene.run(15)
        assert primary.logged.pop().startswith("store: ")
    complete(primary.store_io.close_record(RECORD, candidate.term), scene.world.kernel.now + 20 * NANOSECONDS)
    assert any("was not updated" in line for line in primary.logged)
    registry.up()
    scene.run(10)
    assert ReplicaSetRead(candidate.term, None, written, wall_offset_ns=primary.offset_ns) in primary.events


def test_ending_a_store_closes_the_existing_record() -> None:
    """The instance need not have written the record itself. After the registry loses its data, the record is reported
    as untrustworthy.
    """
    scene = Scene("a")
    [candidate], complete = scene.all, partial(run_to_end, scene.world.kernel)
    primary = Primary(scene, candidate)
    primary.perform(WriteReplicaSet(candidate.term, RECORD, 0))
    primary = Primary(scene, candidate)
    assert (
        isinstance(found := primary.perform(ReadReplicaSet(candidate.term)), ReplicaSetRead) and found.record == RECORD
    )
    complete(primary.store_io.close_record(StoreRecord(3, (), closed=True), candidate.term))
    assert isinstance(
        found := primary.perform(ReadReplicaSet(candidate.term)), ReplicaSetRead
    ) and found.record == StoreRecord(3, (), closed=True)
    scene.lose_data()
    scene.run(10)
    assert primary.perform(ReadReplicaSet(candidate.term)) == ReplicaSetRead(
        candidate.term, None, 0, registry_lost_data=True, wall_offset_ns=primary.offset_ns
    )
    primary.store_io.perform(Drained())
    assert len(primary.store_io._tasks) == 1
    scene.world.registry.down()
    primary.store_io.perform(ReadReplicaSet(candidate.term))
    complete(primary.store_io.aclose())
    scene.world.registry.up()
    scene.run(10)
    assert primary.events == [], "it has ended"

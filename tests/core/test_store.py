"""The store's state machine, checked against a dict, with repeated writes and replication."""

from __future__ import annotations

from typing import Iterator

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from palm.core.effect import Drained, LogWarning, PublishRole, Send
from palm.core.event import (
    BatchReceived,
    Bounced,
    ControlReceived,
    Deposed,
    DrainRequested,
    Elected,
    InstanceDown,
    InstancesListed,
    InstanceUp,
    ReplicaSetRead,
    Tick,
)
from palm.core.message import Batch, Header, JobId, Peer
from palm.core.route import parse_route
from palm.core.server.node import ServerNode
from palm.core.store import key_value as rules
from palm.core.store.key_value import StoreContent
from palm.core.store.node import StoreNode
from palm.core.store.primary import Primary
from palm.core.store.replica import Answer, Fetch, Replica, State, TermRequest
from palm.core.store.requests import PendingRequest, Requests
from palm.core.store_data.items import StoreItem, StoreItems
from palm.core.store_data.protocol import Code, Op, Reply, StoreRequest, WriteResult, denial_reason
from palm.core.store_data.rows import KeyRow, LogEntry, Position, PositionRow, StoreMember, StoreRecord
from palm.testing.harness import NS, Harness
from palm.wire import store as words
from palm.wire.codec import Codec
from tests.core.nodes import BEGIN, hello_to, instance_of, peer_of
from tests.core.store_world import SERVER, Disk, Process, World, rows_of
from tests.support.examples import scaled
from tests.support.rare_states import reach

KEYS = st.sampled_from(["a", "b", "s/a", "s/b", "t/a"])
VALUES = st.binary(max_size=3)
CALLERS = [JobId(Peer(peer_of("client", n)), 5, 1) for n in range(2)]


@pytest.fixture(autouse=True, scope="module")
def small_blocks() -> Iterator[None]:
    """Shrink the block sizes, so that small values and few keys exercise the code for large ones."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("palm.core.store_data.append_buffer.BLOCK_BYTES", 4)
        patch.setattr("palm.core.store_data.items.BLOCK_KEYS", 2)
        yield


def position(version: int) -> Position:
    return Position(9, version)


class StoreMachine(RuleBasedStateMachine):
    """Mirrors every write in a dict, repeats some writes, and rebuilds the replica from its rows in between."""

    def __init__(self) -> None:
        super().__init__()
        self.store = StoreContent.empty(9)
        self.model: dict[str, bytes] = {}
        self.sequences = [0, 0]
        self.said: dict[tuple[int, int], Reply] = {}
        self.disk = dict(words.disk_changes(rows_of(self.store)))
        self.copy, self.copied = self.store.items.copy(), dict[str, bytes]()

    def write(self, caller: int, request: StoreRequest) -> Reply:
        sequence = self.sequences[caller]
        self.sequences[caller] += 1
        entry = LogEntry(Position(9, self.store.version + 1), request, CALLERS[caller], sequence, max(0, sequence - 3))
        reply, rows, before = self.store.apply(entry)
        whole = sorted(map(repr, rows_of(self.store)))
        self.store.undo(before)
        again, _, _ = self.store.apply(entry)
        assert again == reply and sorted(map(repr, rows_of(self.store))) == whole
        assert (reply.version, reply.epoch) == (self.store.version, 9)
        assert rows, "every write advances the position"
        self.disk |= words.disk_changes(rows)
        self.said[caller, sequence] = reply
        return reply

    @rule(caller=st.integers(0, 1), key=KEYS, value=VALUES)
    def set(self, caller: int, key: str, value: bytes) -> None:
        assert self.write(caller, StoreRequest(Op.SET, key, value)).key == key
        self.model[key] = value

    @rule(caller=st.integers(0, 1), prefix=st.sampled_from(["", "s/"]), value=VALUES)
    def set_without_a_key(self, caller: int, prefix: str, value: bytes) -> None:
        key = self.write(caller, StoreRequest(Op.SET, prefix, value, generate_key=True)).key
        assert key not in self.model and key.startswith(prefix)
        self.model[key] = value

    @rule(caller=st.integers(0, 1), key=KEYS, value=VALUES)
    def append(self, caller: int, key: str, value: bytes) -> None:
        self.model[key] = self.model.get(key, b"") + value
        assert self.write(caller, StoreRequest(Op.APPEND, key, value)).size == len(self.model[key])

    @rule(caller=st.integers(0, 1), key=KEYS)
    def delete(self, caller: int, key: str) -> None:
        reply = self.write(caller, StoreRequest(Op.DELETE, key))
        assert (reply.code == Code.OK) == (self.model.pop(key, None) is not None)

    @rule(caller=st.integers(0, 1), prefix=st.sampled_from(["s/", "t/", ""]))
    def drop(self, caller: int, prefix: str) -> None:
        gone = [key for key in self.model if key.startswith(prefix)]
        assert self.write(caller, StoreRequest(Op.DROP, prefix)).size == len(gone)
        for key in gone:
            del self.model[key]

    @rule(caller=st.integers(0, 1), back=st.integers(1, 6))
    def ask_again(self, caller: int, back: int) -> None:
        """Repeat a write. It gets its original answer, unless its caller has moved on."""
        sequence = self.sequences[caller] - back
        if sequence < 0:
            return
        answer = self.store.saved_reply(CALLERS[caller], sequence)
        reach("an obsolete repeat" if back > 4 else "a repeat")
        assert answer == ("obsolete" if back > 4 else self.said[caller, sequence])

    @rule(to=st.sampled_from(["another instance", "its next life"]))
    def rebuild(self, to: str) -> None:
        """Rebuild the store from its rows, taken from memory or from the disk, and check that it is unchanged."""
        rows = list(rows_of(self.store))
        disk = {key: value for key, value in self.disk.items() if value is not None}
        assert dict(words.disk_changes(rows)) == disk
        if to == "its next life":
            rows = list(words.DiskReader().rows(sorted(disk.items())))
        self.store = StoreContent.from_rows(rows)

    @rule()
    def take_a_copy(self) -> None:
        self.copy, self.copied = self.store.items.copy(), self.model.copy()

    @invariant()
    def a_copy_stays_as_it_is(self) -> None:
        assert {key: bytes(item.value) for key, item in self.copy} == self.copied

    @rule(prefix=st.sampled_from(["", "s/", "x"]))
    def list(self, prefix: str) -> None:
        assert self.store.read(StoreRequest(Op.LIST, prefix)).keys == tuple(
            sorted(key for key in self.model if key.startswith(prefix))
        )

    @rule(key=KEYS)
    def get(self, key: str) -> None:
        reply = self.store.read(StoreRequest(Op.GET, key))
        assert (reply.code == Code.OK, reply.value) == (key in self.model, self.model.get(key, b""))

    @rule(back=st.integers(0, 8), prefix=st.sampled_from(["", "s/"]))
    def watch(self, back: int, prefix: str) -> None:
        """Check that applying a watch's changes to the earlier contents gives the current contents."""
        after = max(0, self.store.version - back)
        reply = self.store.read(StoreRequest(Op.WATCH, prefix, after=after, epoch=9))
        if reply.code == Code.OK:
            assert [change.version for change in reply.changes] == sorted({one.version for one in reply.changes})
            last = {change.key: change for change in reply.changes}
            for key, change in last.items():
                dropped = any(
                    one.kind == "drop" and one.version > change.version and key.startswith(one.key)
                    for one in reply.changes
                )
                if dropped:
                    reach("a watch sees a key that is dropped later")
                if change.kind == "set" and not dropped:
                    assert self.model[key] == bytes(change.value)

    @rule(caller=st.integers(0, 1), key=KEYS, value=VALUES, prefix=st.sampled_from(["s/", "t/", ""]))
    def set_drop_and_watch(self, caller: int, key: str, value: bytes, prefix: str) -> None:
        """Random steps rarely come in this order."""
        self.set(caller, key, value)
        self.drop(caller, prefix)
        self.watch(2, "")

    @invariant()
    def it_counts_its_bytes(self) -> None:
        assert self.store.bytes == sum(len(key) + len(value) for key, value in self.model.items())
        assert len(self.store) == len(self.model)


StoreMachine.TestCase.settings = settings(max_examples=scaled(160), stateful_step_count=40, deadline=None)
TestStoreAgainstADictionary = StoreMachine.TestCase
TestStoreAgainstADictionary.pytestmark = [
    pytest.mark.reaches("a repeat", "an obsolete repeat", "a watch sees a key that is dropped later")
]


def written(count: int) -> StoreContent:
    store = StoreContent.empty(9)
    for version in range(1, 1 + count):
        store.apply(
            LogEntry(position(version), StoreRequest(Op.SET, f"k{version}", b"v"), CALLERS[0], version, version - 1)
        )
    return store


def test_answer_identifies_the_store_and_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """It also says whether more keys match, and tells a missing key from an empty value."""
    monkeypatch.setattr(rules, "PAGE_KEYS", 2)
    store = written(3)
    store.apply(LogEntry(position(4), StoreRequest(Op.SET, "empty", b""), CALLERS[0], 4))
    change = WriteResult(3, "set", "k3", b"v")
    for request, reply in (
        (StoreRequest(Op.GET, "k2"), Reply(key="k2", value=b"v", version=2)),
        (StoreRequest(Op.GET, "empty"), Reply(key="empty", version=4)),
        (StoreRequest(Op.GET, "none"), Reply(Code.MISSING, key="none")),
        (StoreRequest(Op.LIST, ""), Reply(keys=("empty", "k1"), version=4, more=True)),
        (StoreRequest(Op.LIST, "", start="k1"), Reply(keys=("k2", "k3"), version=4)),
        (StoreRequest(Op.LIST, "e"), Reply(keys=("empty",), version=4)),
        (StoreRequest(Op.WATCH, ""), Reply(version=4)),
        (StoreRequest(Op.WATCH, "k", epoch=9, after=2), Reply(changes=(change,), version=4)),
    ):
        assert store.read(request) == reply._replace(epoch=9)


def test_limit_errors_name_the_limit_and_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    """There are limits for keys, values, appends and the whole store."""
    assert "513 bytes exceeds 512" in denial_reason(StoreRequest(Op.GET, "x" * 513))
    assert not denial_reason(StoreRequest(Op.GET, "x" * 512))
    assert "is empty" in denial_reason(StoreRequest(Op.GET, ""))
    assert "unprintable characters" in denial_reason(StoreRequest(Op.SET, "a\nb", b""))
    big = bytes(rules.MAX_VALUE_BYTES + 1)
    assert "16777217 bytes for 'a' exceeds 16777216 (split it" in denial_reason(StoreRequest(Op.SET, "a", big))
    assert denial_reason(StoreRequest(Op.SET, "a", big[1:])) == ""
    store = StoreContent.empty(9)
    store.apply(LogEntry(position(1), StoreRequest(Op.SET, "a", big[2:]), CALLERS[0], 0))
    assert store.rejection_reason(last := StoreRequest(Op.APPEND, "a", b"x")) == ""
    store.apply(LogEntry(position(2), last, CALLERS[0], 1))
    assert "append to another key" in store.rejection_reason(StoreRequest(Op.APPEND, "a", b"x"))
    monkeypatch.setattr(rules, "MAX_STORE_BYTES", store.bytes)
    assert "drop sessions" in store.rejection_reason(StoreRequest(Op.SET, "b", b"x"))
    assert (
        store.rejection_reason(StoreRequest(Op.DELETE, "a"))
        == store.rejection_reason(StoreRequest(Op.SET, "a", big[1:]))
        == ""
    )


def test_watch_that_is_too_far_behind_is_told_of_the_gap() -> None:
    """So is a watch from before the store restarted empty."""
    store = StoreContent.from_rows(list(rows_of(written(5))))
    assert store.read(StoreRequest(Op.WATCH, "", after=store.version, epoch=9)).code == Code.OK
    for epoch, after, why in ((9, 1, "changes before version 6 are no longer"), (8, 0, "the store restarted empty")):
        gap = store.read(StoreRequest(Op.WATCH, "", after=after, epoch=epoch))
        assert (gap.code, gap.epoch) == (Code.GAP, 9) and why in gap.text


def test_least_recent_writer_is_forgotten_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """The table of answers is bounded, and is replicated with the store."""
    monkeypatch.setattr(rules, "MAX_CALLERS", 3)
    store = StoreContent.empty(9)
    jobs = [JobId(Peer(peer_of("client", n)), 5, n) for n in range(5)]
    for version, number in enumerate((0, 1, 2, 0, 3, 4), start=1):
        if version == 6:
            store = StoreContent.from_rows(sorted(rows_of(store), key=repr))
        store.apply(LogEntry(position(version), StoreRequest(Op.SET, "a", b""), jobs[number], version))
    assert [job.number for job in store._replies] == [job.number for job in store._callers] == [0, 3, 4]


def test_thousands_of_keys_are_dropped_in_one_step_and_restored() -> None:
    """The disk is told about each, and neighbouring keys are kept."""
    store = StoreContent.from_rows(
        [PositionRow(9, position(0)), *(KeyRow(f"{n:05}", StoreItem(b"%d" % n, 1)) for n in range(3_000))]
    )
    whole, size = sorted(map(repr, rows_of(store))), store.bytes
    drop = LogEntry(position(1), StoreRequest(Op.DROP, "01"), CALLERS[0], 0)
    reply, rows, before = store.apply(drop)
    assert reply.size == 1_000 and len(store) == 2_000 and store.page("0", "00999")[0][0] == "02000"
    assert len(rows) == 4
    assert sum(value is None for _, value in words.disk_changes(rows)) == 1_000
    store.undo(before)
    assert sorted(map(repr, rows_of(store))) == whole and store.bytes == size


def test_refused_disk_write_leaves_the_replica_unchanged() -> None:
    """The refused write and all later ones are rolled back."""
    replica = Replica("copy-of-a-test-00", StoreContent.empty(9), durable=True)
    replica.apply(LogEntry(position(1), StoreRequest(Op.SET, "a", b"1"), CALLERS[0], 0))
    [first] = replica.start_write()
    assert replica.on_written(first.write_id, "") and replica.persisted == position(1) and replica.is_persisted
    replica.apply(LogEntry(position(2), StoreRequest(Op.SET, "a", b"2"), CALLERS[0], 1))
    [second] = replica.start_write()
    replica.apply(LogEntry(position(3), StoreRequest(Op.DELETE, "a"), CALLERS[0], 2))
    assert replica.start_write() == []
    assert not replica.on_written(second.write_id, "disk full")
    item = replica.store.items.get("a")
    assert item is not None and item.value == b"1" and replica.store.position == replica.persisted == position(1)
    assert replica.state(9).error == "disk full"
    watched = replica.store.read(StoreRequest(Op.WATCH, epoch=9))
    assert [change.value for change in watched.changes] == [b"1"]


def test_disk_contents_match_the_replica() -> None:
    """This holds for writes and for a replaced replica. A late acknowledgement covers only its own write."""
    disk, replica = Disk(0), Replica("disk-0", StoreContent.empty(9), durable=True)
    for change, keys in enumerate((1, 4, 5)):
        if change == 1:
            replica.replace(written(4))
        else:
            entry = StoreRequest(Op.SET, f"own{change}", b"x")
            replica.apply(LogEntry(position(replica.store.version + 1), entry, CALLERS[0], change))
        [persist] = replica.start_write()
        disk.write(persist)
        assert replica.on_written(persist.write_id - 1, "it was full") and not replica.is_persisted
        assert replica.on_written(persist.write_id, "") and replica.is_persisted
        assert replica.on_written(persist.write_id, "it was full") and replica.is_persisted
        there = StoreContent.from_rows(words.DiskReader().rows(sorted(disk.rows.items())))
        assert sorted(map(repr, rows_of(there))) == sorted(map(repr, rows_of(replica.store))) and len(there) == keys


def test_replica_slightly_behind_gets_only_the_missing_entries() -> None:
    """One whose position is not in the log needs a snapshot."""
    store = written(3)
    for version in range(4):
        entries = store.entries_since(position(version))
        assert entries is not None and [entry.position.version for entry in entries] == list(range(version + 1, 4))
    assert store.entries_since(Position(8, 2)) is None and store.entries_since(Position(8, 0)) is None


def test_write_over_a_limit_stays_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """A duplicate gets the same answer, even if there is room by then."""
    store = written(1)
    requests = Requests(Replica("copy-of-a-test-00", store, durable=False), SERVER, 9)
    pending = PendingRequest(
        Header(CALLERS[1], parse_route(f"{SERVER}._store"), 0), 0, 0, StoreRequest(Op.SET, "a", b"x"), 0
    )
    for most in (store.bytes, rules.MAX_STORE_BYTES):
        monkeypatch.setattr(rules, "MAX_STORE_BYTES", most)
        requests.on_request(pending, is_serving=True)
        requests.release_replies(store.version)
    codes = [response.reply and response.reply.code for response in requests.responses]
    assert codes == [Code.REFUSED, Code.REFUSED] and store.version == 1


def test_in_memory_store_restarts_empty_only_if_no_replica_returns() -> None:
    """Its processes may only have lost their leases."""
    own_instance = instance_of(SERVER, 1)
    primary = Primary(
        Replica(own_instance.peer, StoreContent(), durable=False),
        own_instance=own_instance,
        cluster="palm",
        term=5,
        now=BEGIN,
    )
    primary.on_record_read(5, StoreRecord(3, (StoreMember("copy-1", False, peer_of(SERVER, 2), "far"),)), 1)
    said = [len(primary.advance({}, True, BEGIN + second * NS)) for second in (20, 29)]
    assert said == [0, 0] and any(
        "starts empty" in str(effect) for effect in primary.advance({}, True, BEGIN + 30 * NS)
    )
    assert primary.replica.store.epoch == 5


def test_replica_counts_as_silent_at_once_when_a_message_bounces() -> None:
    """Once it is gone, no state is kept for it."""
    other = instance_of(SERVER, 2)
    process = Process(instance_of(SERVER, 1), None, 0)
    record = StoreRecord(3, (StoreMember("copy-of-a-test-02", True, other.peer, "far"),))
    effects = process.harness.post(
        InstanceUp(other), InstancesListed(SERVER), Elected(5, 1_000 * NS), ReplicaSetRead(5, record, 1)
    )
    [ask] = [effect for effect in effects if isinstance(effect, Send)]
    assert process.node.primary is not None and ask.peer == other.peer
    others = process.node.primary.backups
    answer = words.write_answer(State(5, "copy-of-a-test-02", True, Position(3, 7), 3))
    process.harness.post(
        BatchReceived(other.peer, Batch(ask.batch.header.at_stage(1), 0, ask.batch.sequences, [answer]))
    )
    assert list(others.by_name) == ["copy-of-a-test-02"]
    process.harness.post(Bounced(other.peer, ask.batch, "gone"))
    assert others.by_name["copy-of-a-test-02"].link.suspected
    process.harness.post(InstanceDown(SERVER, other.peer))
    assert not others.by_name and not others.by_peer


def test_primary_stays_connected_to_the_replicas_that_count() -> None:
    """The number and order of other instances do not matter."""
    own_instance, *others = (instance_of(SERVER, number) for number in range(1, 6))
    process = Process(own_instance, None, 0)
    counted = tuple(StoreMember(one.peer, False, one.peer, "") for one in (own_instance, others[-1]))
    process.harness.post(
        *map(InstanceUp, others),
        InstancesListed(SERVER),
        Elected(5, 1_000 * NS),
        ReplicaSetRead(5, StoreRecord(0, counted), 1),
    )
    process.harness.post(Tick())
    assert process.node.primary is not None
    linked = process.node.primary.backups.by_peer
    assert len(linked) == 2 and others[-1].peer in linked


@pytest.mark.parametrize("inner_publishes_role", [False, True])
def test_store_does_not_publish_a_role_if_its_node_does(inner_publishes_role: bool) -> None:
    """A parallel server publishes its own."""
    own_instance = instance_of(SERVER, 1)
    inner = ServerNode(peer=own_instance.peer, server=SERVER, functions=("f",))
    replica = Replica(own_instance.peer, StoreContent(), durable=False)
    node = StoreNode(
        inner,
        replica,
        words,
        own_instance=own_instance,
        reports=inner,
        cluster="palm",
        inner_publishes_role=inner_publishes_role,
    )
    harness = Harness(node)
    harness.post(Elected(5, 1_000 * NS), Deposed())
    assert harness.of(PublishRole) == ([] if inner_publishes_role else [PublishRole("keeper", 5), PublishRole("", 0)])


def test_fetched_snapshot_is_released_after_use() -> None:
    replica = Replica("copy-of-a-test-00", written(3), durable=False)
    chunks = iter(range(10))
    while not replica.chunk(9, next(chunks)).last:
        assert replica._snapshot is not None
    assert replica._snapshot is None


def test_fetch_continues_through_unrelated_events() -> None:
    """No event restarts it."""
    other = instance_of(SERVER, 2)
    process = Process(instance_of(SERVER, 1), None, 0)
    source = Replica("copy-of-a-test-02", written(3), durable=True)
    record = StoreRecord(9, (StoreMember(source.name, True, other.peer, "far"),))
    effects = process.harness.post(
        InstanceUp(other), InstancesListed(SERVER), Elected(12, 1_000 * NS), ReplicaSetRead(12, record, 1)
    )
    fetched = []
    while asks := [effect for effect in effects if isinstance(effect, Send)]:
        [ask] = asks
        assert isinstance(ask.batch.payloads[0], bytes)
        command = words.read_command(ask.batch.payloads[0])
        answer: Answer = State(12, source.name, True, source.persisted, source.store.epoch)
        if isinstance(command, Fetch):
            fetched.append(command.number)
            answer = source.chunk(command.term, command.number)
            assert len(fetched) < 10
        batch = Batch(ask.batch.header.at_stage(1), 0, ask.batch.sequences, [words.write_answer(answer)])
        effects = process.harness.post(BatchReceived(other.peer, batch))
    assert fetched == list(range(len(fetched))) and len(fetched) > 1 and len(process.node.replica.store) == 3


def test_answer_to_a_departed_primary_does_not_delay_a_drain() -> None:
    """Unlike a client's answer, it is not held."""
    leader = peer_of("leader")
    process = Process(instance_of(SERVER), None, 0)
    ask = Batch(
        Header(JobId(leader, 3, 0), parse_route(f"{SERVER}._copy"), 0), 0, [1], [words.write_command(TermRequest(3))]
    )
    process.harness.post(ControlReceived(leader, hello_to(leader, server=SERVER)))
    [answer] = process.harness.post(BatchReceived(leader, ask))
    assert isinstance(answer, Send)
    assert process.harness.post(Bounced(leader, answer.batch, "gone"), DrainRequested()) == [Drained()]


def test_identical_fetched_replica_is_persisted_too() -> None:
    """A primary serves only what its disk has."""
    replica = Replica("copy-of-a-test-00", written(3), durable=True)
    replica.replace(StoreContent.from_rows(list(rows_of(replica.store))))
    [persist] = replica.start_write()
    assert list(persist.rows) == [] and replica.on_written(persist.write_id, "") and replica.is_persisted


def test_primary_without_data_reports_what_it_is_waiting_for() -> None:
    """It warns once, and again when the store recovers."""
    own_instance, other = instance_of(SERVER, 1), instance_of(SERVER, 2)
    primary = Primary(
        Replica(own_instance.peer, StoreContent(), durable=False),
        own_instance=own_instance,
        cluster="palm",
        term=5,
        now=BEGIN,
    )
    away = StoreMember("disk-2", True, other.peer, "far")
    primary.on_record_read(5, StoreRecord(3, (away,)), 1)
    remarks = [
        effect.text
        for second in range(30)
        for effect in primary.advance({}, True, BEGIN + second * NS)
        if isinstance(effect, LogWarning)
    ]
    assert len(remarks) == 1
    assert "has been unavailable for 10 s: it is waiting for an up-to-date replica: the on-disk replica" in remarks[0]
    assert "on far" in remarks[0]

    primary.on_record_read(
        5, StoreRecord(0, (StoreMember(own_instance.peer, False, own_instance.peer, own_instance.host),)), 2
    )
    [remark] = [effect for effect in primary.advance({}, True, BEGIN + 31 * NS) if isinstance(effect, LogWarning)]
    assert "is available again after 31 s" in remark.text


@pytest.mark.parametrize("happens", ["it is cut off", "its disk hangs"])
def test_write_waits_only_a_few_seconds_for_a_silent_replica(happens: str) -> None:
    """The replica is then removed from the set."""
    world, disk = World(), Disk(1)
    world.callers[CALLERS[0].client] = Codec()
    world.start(None), world.start(disk)

    def lasts(sequence: int) -> float:
        """Return how long a write takes."""
        world.replies, began = [], world.now
        assert world.lead is not None and (primary := world.processes[world.lead.holder].node.primary) is not None
        header = Header(CALLERS[0], parse_route(f"{SERVER}._store"), 0)
        primary.on_request(PendingRequest(header, sequence, 0, StoreRequest(Op.SET, "a", b"x"), world.now))
        while not world.replies:
            world.deliver_all()
            world.pass_time(NS // 10)
            assert world.now < began + 10 * NS
        return (world.now - began) / NS

    world.deliver_all()
    lasts(0)
    for _ in range(20):
        world.deliver_all()
    assert world.record is not None and len(world.record.members) == 2 and lasts(1) < 1
    if happens == "its disk hangs":
        disk.hangs = True
    else:
        [world.partitioned] = [peer for peer in world.processes if world.lead is not None and peer != world.lead.holder]
    assert 2.5 <= lasts(2) <= 3.5 and len(world.record.members) == 1 and lasts(3) < 1


def test_deleted_keys_leave_nothing_and_no_key_is_stored_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes values stored in their own blocks."""
    monkeypatch.setattr("palm.core.store_data.items.BLOCK_KEYS", 2)
    items, keys = StoreItems(), [f"{number}" for number in range(9)]
    for value in (StoreItem(b"x", 1), None):
        for key in keys:
            items.put(key, value)
    assert not items.blocks and not items.bytes
    for version in (1, 2):
        items.add(["a"], [StoreItem(b"x", version)])
    assert list(items) == [("a", StoreItem(b"x", 2))]

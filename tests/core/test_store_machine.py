"""One server's store on three instances, in memory or on disk, under network, registry and disk faults that eventually
heal. Two callers append words to one value and read it. Each append returns the new length, which shows the word's
position, so the history can be checked for linearizability (Herlihy and Wing, 1990).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Iterator

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from palm.core.effect import WriteReplicaSet
from palm.core.event import InstanceDown, ReplicaSetWritten
from palm.core.message import Batch, Header, JobId, Peer
from palm.core.route import parse_route
from palm.core.store import primary as primary
from palm.core.store.key_value import StoreContent
from palm.core.store.node import StoreNode
from palm.core.store.replica import SavedCopy
from palm.core.store_data.protocol import Code, Op, Reply, StoreRequest
from palm.testing.harness import NS
from palm.wire import store as words
from palm.wire.codec import Codec
from tests.core.nodes import peer_of
from tests.core.store_world import LEASE_NS, SERVER, Disk, World, rows_of
from tests.support.examples import scaled
from tests.support.planted import planted
from tests.support.rare_states import reach

# Limit in docs/store.md: "If all replicas have crashed and been gone for 10 s, the store starts again empty."
MAX_EVENT_DELAY_NS = 4 * NS
"""The longest delay for registry events. After a longer one, an in-memory store would rightly count as lost."""

ROUTE = parse_route(f"{SERVER}._store")
KEY = "log"
WORD_BYTES = 6
"""The size of each word in bytes."""

SOME = st.integers(0, 2)


@pytest.fixture(autouse=True, scope="module")
def small_blocks() -> Iterator[None]:
    """Shrink the block size, so that small values exercise the code for large ones."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("palm.core.store_data.append_buffer.BLOCK_BYTES", 20)
        yield


@dataclass
class Caller:
    """A caller with one request at a time, which it repeats until it is answered."""

    peer: Peer
    sequence: int = 0
    request: StoreRequest | None = None
    min_length: int = 0
    """The known length of the value when the request started."""
    term: int = 0
    """The term when the request started."""


class Stores(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.world = World()
        self.disks: list[Disk] = []
        self.callers = [Caller(peer_of("caller", number)) for number in range(2)]
        self.world.callers = {caller.peer: Codec() for caller in self.callers}
        self.known: dict[int, bytes] = {}
        """The acknowledged words, by end position."""
        self.length = 0
        """The greatest length of the value that any caller has seen."""
        self.refused: list[bytes] = []

    @initialize(disks=st.integers(0, 3))
    def begin(self, disks: int) -> None:
        self.disks = [Disk(number) for number in range(disks)]
        for number in range(3):
            self.world.start(self.disks[number] if number < disks else None)
        self.run_without_faults(8)

    # -- callers ------------------------------------------------------------------------------------------------------

    @rule(number=st.integers(0, 1), appends=st.booleans(), to=SOME)
    def ask(self, number: int, appends: bool, to: int) -> None:
        """Send a new request, or repeat the current one."""
        caller, world = self.callers[number], self.world
        if caller.request is None:
            command = b"%d.%03d " % (number, caller.sequence)
            caller.request = StoreRequest(Op.APPEND, KEY, command) if appends else StoreRequest(Op.GET, KEY)
            caller.min_length, caller.term = self.length, self.term
        if to < len(world.alive):
            header = Header(JobId(caller.peer, 7, 1), ROUTE, 0)
            batch = Batch(header, caller.sequence, [caller.sequence], [words.write_request(caller.request)])
            frames = world.callers[caller.peer].encode([batch])
            world.wires.setdefault((caller.peer, list(world.alive)[to]), []).extend(frames)

    @property
    def term(self) -> int:
        return 0 if self.world.lead is None else self.world.lead.term

    @rule(number=st.integers(0, 1))
    def give_up(self, number: int) -> None:
        """Time out a request. Its word may be in the value once or not at all."""
        # Limit in docs/store.md: "A write that raises `WaitTimeout` or `StoreUnavailable` may still take effect."
        caller = self.callers[number]
        if caller.request is not None:
            caller.request = None
            caller.sequence += 1

    def process_replies(self) -> None:
        """Process the answers to the callers."""
        replies, self.world.replies = self.world.replies, []
        for peer, batch in replies:
            caller = next(caller for caller in self.callers if caller.peer == peer)
            payload = batch.payloads[0]
            if caller.request is None or batch.sequences != [caller.sequence] or batch.statuses:
                continue  # late, or BUSY
            assert isinstance(payload, bytes)
            reply = words.read_reply(payload)
            caller.sequence += 1
            if reply.code != Code.WAITING:  # a read that could not be served is sent again
                self.check_reply(caller, caller.request, reply)
                caller.request = None

    def check_reply(self, caller: Caller, request: StoreRequest, reply: Reply) -> None:
        if caller.term != self.term:
            reach("a request is answered after a change of primary")
        if reply.code == Code.REFUSED:
            reach("a write is refused")
            # Limit in docs/reference/errors.md: "If the server's leader changed at the same moment, the new leader may
            # still have applied the operation."
            if caller.term == self.term:
                self.refused.append(request.value)
                for ends in self.world.wires:
                    if ends[0] == caller.peer:
                        self.world.wires[ends] = []
            return
        length = reply.size if request.op == Op.APPEND else len(reply.value)
        assert length - len(request.value) >= caller.min_length, "an acknowledged write was lost"
        self.length = max(self.length, length)
        if request.op == Op.APPEND:
            assert self.known.setdefault(length, request.value) == request.value, "two appends got the same position"
            return
        for end, command in self.known.items():
            assert end > length or reply.value[:end].endswith(command), f"{command!r} is not where it was"

    # -- rules --------------------------------------------------------------------------------------------------------

    @precondition(lambda self: any(self.world.wires.values()))
    @rule(data=st.data(), fate=st.sampled_from(["arrive"] * 6 + ["overtake", "lose", "double"]))
    def frame(self, data: st.DataObject, fate: str) -> None:
        wires = self.world.wires
        src, dst = data.draw(st.sampled_from(sorted(wire for wire, frames in wires.items() if frames)))
        frames = wires[src, dst]
        if fate == "double":
            frames.append(frames[0])
        frame = frames.pop(data.draw(st.integers(0, len(frames) - 1)) if fate == "overtake" else 0)
        if fate != "lose":
            self.world.arrive(src, dst, frame)
            self.process_replies()

    @precondition(lambda self: any(process.registry_events for process in self.world.processes.values()))
    @rule(data=st.data())
    def registry_events(self, data: st.DataObject) -> None:
        processes = self.world.processes
        at = data.draw(st.sampled_from(sorted(peer for peer, process in processes.items() if process.registry_events)))
        self.world.post(at, processes[at].registry_events.pop(0)[1])

    @precondition(lambda self: any(process.registry_requests for process in self.world.processes.values()))
    @rule(data=st.data(), fate=st.sampled_from(["done"] * 4 + ["unsaid", "undone", "later"]))
    def registry(self, data: st.DataObject, fate: str) -> None:
        """Answer a registry request, or let a write time out and take effect now, later or never."""
        processes = self.world.processes
        at = data.draw(
            st.sampled_from(sorted(peer for peer, process in processes.items() if process.registry_requests))
        )
        ask = processes[at].registry_requests[0]
        if fate == "done" or not isinstance(ask, WriteReplicaSet):
            self.world.grant(at)
            return
        processes[at].registry_requests.pop(0)
        if fate == "unsaid":
            self.world.write(ask)
        elif fate == "later":
            self.world.delayed_writes.append(ask)
        self.world.post(at, ReplicaSetWritten(ask.term, ask.record, None))

    @precondition(lambda self: self.world.delayed_writes)
    @rule()
    def apply_delayed_write(self) -> None:
        reach("a delayed write to the registry")
        self.world.write(self.world.delayed_writes.pop(0))

    @rule(which=SOME, rounds=st.integers(0, 3))
    def delay_a_change_of_replicas(self, which: int, rounds: int) -> None:
        """Restart an instance, and have the resulting write to the registry time out and take effect later. Single
        steps rarely find that moment.
        """
        world = self.world
        self.crash(which, synced=False, again=True)
        for peer, process in list(world.processes.items()):
            while process.registry_events:
                world.post(peer, process.registry_events.pop(0)[1])
            if process.registry_requests and isinstance(ask := process.registry_requests[0], WriteReplicaSet):
                process.registry_requests.pop(0)
                world.delayed_writes.append(ask)
                world.post(peer, ReplicaSetWritten(ask.term, ask.record, None))
        self.run_without_faults(rounds)
        while world.delayed_writes:
            self.apply_delayed_write()

    @precondition(lambda self: any(process.persists for process in self.world.processes.values()))
    @rule(data=st.data(), full=st.sampled_from([False, False, True]))
    def disk(self, data: st.DataObject, full: bool) -> None:
        processes = self.world.processes
        self.world.synced(
            data.draw(st.sampled_from(sorted(peer for peer, process in processes.items() if process.persists))),
            full=full,
        )

    @precondition(lambda self: self.disks and self.world.lead is not None)
    @rule(number=st.integers(0, 1), fate=st.sampled_from(["full", "full", "crash before", "crash after"]))
    def interrupt_a_write(self, number: int, fate: str) -> None:
        """Fail the primary while it writes a request to its disk. Single steps rarely find that moment."""
        self.run_without_faults(2)
        world, which = self.world, self.leading()
        if which >= len(world.alive):
            return
        caller, primary = self.callers[number].peer, list(world.alive)[which]
        self.ask(number, True, which)
        for frame in world.wires.pop((caller, primary)):
            world.arrive(caller, primary, frame)
        if fate != "full":
            self.crash(which, synced=fate == "crash after", again=True)
        elif world.processes[primary].persists:
            world.synced(primary, full=True)
            world.deliver_all()
        self.process_replies()

    @rule(which=SOME, fate=st.sampled_from(["slow", "unsaid"]), is_cut_off=st.booleans())
    def write_while_a_replica_joins(self, which: int, fate: str, is_cut_off: bool) -> None:
        """Have the registry list a returning replica before the primary knows that. Meanwhile, the callers write."""
        world = self.world
        self.run_without_faults(4)
        if which == self.leading() or which >= len(world.alive) or world.record is None:
            return
        primary, joiner = list(world.alive)[self.leading()], list(world.alive)[which]
        world.partitioned = joiner
        for _ in range(8):
            self.run_without_faults(1)
            self.wait(0.5)
        world.partitioned, requests = None, world.processes[primary].registry_requests
        for _ in range(8):
            self.run_without_faults(1)
            if requests:
                break
            self.wait(0.5)
        if not (requests and isinstance(requests[0], WriteReplicaSet)):
            return
        reach("callers write while a replica joins")
        ask = requests.pop(0)
        revision = world.write(ask)
        if fate == "unsaid":
            world.post(primary, ReplicaSetWritten(ask.term, ask.record, None))
        world.partitioned = joiner if is_cut_off else None
        for _ in range(4):
            self.run_without_faults(1)
            self.listed_replicas_have_every_acknowledged_write()
        if fate == "slow":
            world.post(primary, ReplicaSetWritten(ask.term, ask.record, revision))

    @rule(seconds=st.sampled_from([0.01, 0.5, 0.5, 1.0, 3.0]))
    def wait(self, seconds: float) -> None:
        for peer, process in list(self.world.processes.items()):
            while (
                process.registry_events
                and process.registry_events[0][0] < self.world.now + round(seconds * NS) - MAX_EVENT_DELAY_NS
            ):
                self.world.post(peer, process.registry_events.pop(0)[1])
        self.world.pass_time(round(seconds * NS))

    @rule(which=st.integers(0, 3))
    def partition(self, which: int) -> None:
        """Partition one instance from the others, or heal the partition."""
        alive = list(self.world.alive)
        self.world.partitioned = alive[which] if which < len(alive) else None

    @rule(which=SOME, synced=st.booleans(), again=st.booleans())
    def crash(self, which: int, synced: bool, again: bool, stays_registered: bool = False) -> None:
        """Crash an instance. Its pending write may or may not have reached the disk."""
        world = self.world
        # Limit in docs/store.md: "A write is lost only if all of those replicas are lost, or in one rare case after
        # etcd has lost its own data."
        if which >= len(world.alive) or self.is_needed(peer := list(world.alive)[which]):
            return
        process = world.processes.pop(peer)
        if process.persists:
            reach("a crash during a write to disk")
        instance = world.alive.pop(peer)
        world.dials.clear()  # the primary may try any registered instance in place of this one
        if synced and process.disk is not None and process.persists:
            process.disk.write(process.persists[0])
        world.delayed_writes += [ask for ask in process.registry_requests if isinstance(ask, WriteReplicaSet)]
        world.wires = {ends: frames for ends, frames in world.wires.items() if peer not in ends}
        if stays_registered:
            world.dead[peer] = instance, world.now + LEASE_NS
        else:
            world.broadcast(InstanceDown(SERVER, peer))
        if again:
            world.start(process.disk)

    @rule(count=st.integers(1, 5))
    def restart_quickly(self, count: int) -> None:
        """Restart the oldest instances in turn, faster than their leases expire."""
        for _ in range(count):
            self.crash(0, synced=False, again=True, stays_registered=True)
        if len(self.world.dead) >= primary.REPLICA_COUNT:
            reach("more dead instances are registered than the primary needs backups")
        self.run_without_faults(12)

    @precondition(lambda self: any(process.disk is None for process in self.world.processes.values()))
    @rule(saver=SOME, holder=SOME, rounds=st.sampled_from([0, 1, 12]))
    def stop_all_and_restore(self, saver: int, holder: int, rounds: int) -> None:
        """Save a replica in memory while the others continue for a while. If it is still listed when they have all
        exited, one of the next three instances finds the copy.
        """
        world = self.world
        node = self.node_in_memory(saver)
        node.is_frozen = True
        saved = SavedCopy(node.replica.name, StoreContent.from_rows(rows_of(node.replica.store)))
        for _ in range(rounds):
            self.run_without_faults(1)
            self.wait(0.5)
        world.delayed_writes.clear()
        if world.record is None or not world.record.names_as_last_state(saved.name):
            reach("a saved copy becomes outdated")
            node.is_frozen = False
            return
        reach("the store is restored from a saved copy")
        for stopped in list(world.alive):
            del world.processes[stopped], world.alive[stopped]
        world.wires, world.partitioned = {}, None
        for _ in range(3):
            self.restart()
        self.node_in_memory(holder).replica.saved = saved
        self.settle()

    def node_in_memory(self, which: int) -> StoreNode:
        nodes = [process.node for process in self.world.processes.values() if process.disk is None]
        return nodes[which % len(nodes)]

    def is_needed(self, peer: Peer) -> bool:
        """Whether the instance holds the last in-sync replica, now or once a pending write takes effect."""
        asks = [
            ask for process in self.world.processes.values() for ask in process.registry_requests
        ] + self.world.delayed_writes
        records = [self.world.record, *(ask.record for ask in asks if isinstance(ask, WriteReplicaSet))]
        left = {disk.name for disk in self.disks} | self.world.alive.keys() - {peer}
        return any(record is not None and not left & {one.copy for one in record.members} for record in records)

    @rule()
    def restart(self) -> None:
        if len(self.world.alive) < 3:
            used = [process.disk for process in self.world.processes.values()]
            self.world.start(next((disk for disk in self.disks if disk not in used), None))

    @rule(which=SOME)
    def campaign(self, which: int) -> None:
        self.world.elect(which)

    @rule()
    def depose(self) -> None:
        self.world.depose()

    @rule(rounds=st.integers(1, 4))
    def run_without_faults(self, rounds: int) -> None:
        """Run for a moment without faults, with busy callers."""
        for _ in range(rounds):
            for number, caller in enumerate(self.callers):
                self.ask(number, caller.sequence % 3 > 0, self.leading())
            self.world.deliver_all()
            self.process_replies()

    def leading(self) -> int:
        lead = self.world.lead
        return next((at for at, peer in enumerate(self.world.alive) if lead and peer == lead.holder), 0)

    @invariant()
    def listed_replicas_have_every_acknowledged_write(self) -> None:
        """The next primary may recover from any one of them."""
        listed = {member.copy for member in self.world.record.members} if self.world.record else set()
        for process in self.world.processes.values():
            if (replica := process.node.replica).name in listed:
                item = replica.store.items.get(KEY)
                assert (len(item.value) if item else 0) >= self.length, f"{replica.name} lacks an acknowledged write"

    @invariant()
    def no_disk_is_copied_aside(self) -> None:
        """While the registry keeps its record, a replica that is overwritten has no acknowledged write of its own."""
        assert not any(disk.replaced for disk in self.disks)

    @invariant()
    def dead_instances_are_not_dialed_in_a_loop(self) -> None:
        """A primary may dial one to watch it, to recover, and to make it a backup, and then only after a pause."""
        for (_, peer), times in self.world.dials.items():
            assert len(times) <= 3 + (times[-1] - times[0]) // primary.REDIAL_AFTER_NS, f"{peer} is dialed in a loop"

    # -- healed -------------------------------------------------------------------------------------------------------

    def teardown(self) -> None:
        """Heal all faults, and check that requests are answered and every replica has each acknowledged word once."""
        if not self.world.started_count:
            return
        self.world.partitioned = None
        while len(self.world.alive) < 3:
            self.restart()
        self.settle()
        stores = [process.node.replica.store for process in self.world.processes.values()]
        item = stores[0].items.get(KEY)
        value = b"" if item is None else bytes(item.value)
        written = [value[at : at + WORD_BYTES] for at in range(0, len(value), WORD_BYTES)]
        assert len(set(written)) == len(written), "a write was applied twice"
        assert set(self.known.values()) <= set(written), "a write was lost"
        assert not set(self.refused) & set(written), "a refused write was applied"
        assert len({repr(sorted(map(repr, rows_of(store)))) for store in stores}) == 1, "the replicas differ"

    def settle(self) -> None:
        """Run until no request is waiting and all replicas are in sync."""
        for _ in range(60):
            asking = [number for number, caller in enumerate(self.callers) if caller.request is not None]
            members = () if self.world.record is None else self.world.record.members
            positions = {process.node.replica.store.position for process in self.world.processes.values()}
            if not asking and {one.peer for one in members} == self.world.alive.keys() and len(positions) == 1:
                return
            for number in asking:
                self.ask(number, False, self.leading())
            for _ in range(4):
                self.world.deliver_all()
                self.process_replies()
            self.wait(0.5)
        raise AssertionError(f"after 30 s {len(asking)} wait for an answer, and {self.world.record} counts")


SETTINGS = settings(
    stateful_step_count=60,
    deadline=None,
    database=None,
    suppress_health_check=list(HealthCheck),
    phases=[Phase.generate, Phase.shrink],  # `explain` traces every line
)
TestStores = Stores.TestCase
TestStores.pytestmark = [
    pytest.mark.reaches(
        "a request is answered after a change of primary",
        "a write is refused",
        "a crash during a write to disk",
        "a delayed write to the registry",
        "callers write while a replica joins",
        "a saved copy becomes outdated",
        "the store is restored from a saved copy",
        "more dead instances are registered than the primary needs backups",
    )
]
TestStores.settings = settings(SETTINGS, max_examples=scaled(200))


def in_service(disks: int) -> tuple[Stores, Peer]:
    """Return a state machine whose store is serving, and its primary."""
    machine = Stores()
    machine.begin(disks=disks)
    machine.settle()
    return machine, next(iter(machine.world.processes))


def asks(machine: Stores, number: int, leader: Peer) -> None:
    """Have a caller send or repeat an append, and deliver it to the primary."""
    caller = machine.callers[number].peer
    machine.ask(number, True, 0)
    for frame in machine.world.wires.pop((caller, leader)):
        machine.world.arrive(caller, leader, frame)


def test_repeated_write_is_not_refused_along_with_a_later_one() -> None:
    """It is already on disk and waiting for replicas when the disk fills up."""
    machine, leader = in_service(disks=1)
    asks(machine, 0, leader)
    asks(machine, 1, leader)
    machine.world.synced(leader)
    asks(machine, 0, leader)
    machine.world.synced(leader, full=True)
    machine.teardown()
    assert [command[:1] for command in machine.refused] == [b"1"]


def test_removed_replica_that_missed_nothing_can_lead() -> None:
    """It fetches data that it already has, and writes no rows."""
    machine, _ = in_service(disks=2)
    second = machine.world.partitioned = list(machine.world.processes)[1]
    for _ in range(10):
        machine.world.deliver_all()
        machine.wait(0.5)
    assert machine.world.record is not None and second not in [one.peer for one in machine.world.record.members]
    machine.world.depose()
    machine.world.elect(1)
    machine.teardown()


def test_primary_that_cannot_persist_a_fetched_replica_does_not_spread_its_old_one() -> None:
    """The other instances keep their newer data, and it retries."""
    machine, _ = in_service(disks=2)
    world = machine.world
    second = world.partitioned = list(world.processes)[1]
    for _ in range(10):
        machine.run_without_faults(1)
        machine.wait(0.5)
    full = machine.disks[1]
    full.full, world.partitioned = True, None
    world.depose()
    world.elect(1)
    for _ in range(12):
        world.deliver_all()
    assert world.lead is not None and world.lead.holder == second
    full.full = False
    machine.teardown()


def test_replica_whose_disk_was_full_counts_again() -> None:
    """This holds even with no further writes and a new primary."""
    machine, leader = in_service(disks=1)
    asks(machine, 0, leader)
    machine.world.synced(leader, full=True)
    machine.world.deliver_all()
    machine.process_replies()
    machine.world.depose()
    machine.world.elect(1)
    for _ in range(8):
        machine.world.deliver_all()
    assert machine.world.record is not None and len(machine.world.record.members) == 2
    machine.teardown()


@pytest.mark.parametrize(
    "bug", ["answered-before-the-copies", pytest.param("answered-before-the-disk", marks=pytest.mark.long)]
)
def test_state_machine_finds_a_planted_bug(bug: str) -> None:
    """It usually needs a few hundred runs."""
    search_settings = settings(SETTINGS, max_examples=3000, phases=[Phase.generate], print_blob=False)
    with planted(bug), pytest.raises(AssertionError):
        run_state_machine_as_test(Stores, settings=search_settings)

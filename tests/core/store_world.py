"""A hand-driven environment for store nodes: processes with disks, frames in transit, and a registry. Nothing happens
unless the test makes it happen.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from palm.core.delivery.joins import Join
from palm.core.effect import (
    Dial,
    Effect,
    HangUp,
    LogWarning,
    Persist,
    PublishRole,
    ReadReplicaSet,
    Send,
    SendControl,
    WatchServer,
    WriteReplicaSet,
)
from palm.core.event import (
    BatchReceived,
    Bounced,
    ControlReceived,
    Deposed,
    Elected,
    Event,
    InstanceDown,
    InstancesListed,
    InstanceUp,
    Persisted,
    ReplicaSetRead,
    ReplicaSetWritten,
)
from palm.core.message import Batch, Frame, Instance, Peer
from palm.core.peers.terms import LEASE_MARGIN_NS
from palm.core.server.node import ServerNode
from palm.core.store.key_value import StoreContent
from palm.core.store.node import StoreNode
from palm.core.store.replica import Replica
from palm.core.store_data.rows import KeyRow, Row, StoreRecord
from palm.testing.harness import NS, Harness
from palm.wire import store as words
from palm.wire.codec import Codec
from palm.wire.control import encode_control
from tests.core.nodes import BEGIN, instance_of

SERVER = "shelf"
LEASE_NS = 5 * NS


class Disk:
    """Durable storage. The replica on it keeps its identity across restarts."""

    def __init__(self, number: int) -> None:
        self.name = f"disk-{number:024x}"
        self.rows: dict[bytes, bytes] = {}
        self.replaced: list[StoreContent] = []
        """The contents that were copied aside before they were overwritten."""
        self.full = False
        self.hangs = False

    def read(self) -> StoreContent:
        return StoreContent.from_rows(words.DiskReader().rows(sorted(self.rows.items())))

    def write(self, persist: Persist) -> None:
        if persist.keep_as:
            self.replaced.append(self.read())
        for key, value in words.disk_changes(persist.rows):
            if value is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = value


class Process:
    """One process, with the events that are still to be delivered to it."""

    def __init__(
        self,
        instance: Instance,
        disk: Disk | None,
        now: int,
        *,
        join: Join = "arrival",
        inner_publishes_role: bool = False,
    ) -> None:
        inner = ServerNode(peer=instance.peer, server=SERVER, functions=("f",), max_in_flight=8, join=join, now=now)
        if disk is None:
            replica = Replica(instance.peer, StoreContent(), durable=False)
        else:
            replica = Replica(disk.name, disk.read(), durable=True)
        self.node = StoreNode(
            inner,
            replica,
            words,
            own_instance=instance,
            reports=inner,
            cluster="palm",
            inner_publishes_role=inner_publishes_role,
        )
        self.harness = Harness(self.node, now=now)
        self.codec = Codec()
        self.disk = disk
        self.watched_servers = False
        self.registry_events: list[tuple[int, Event]] = []
        self.persists: list[Persist] = []
        self.registry_requests: list[ReadReplicaSet | WriteReplicaSet] = []


class LeaderKey(NamedTuple):
    """The leader's key in the registry."""

    holder: Peer
    term: int
    until: int


class World:
    def __init__(self) -> None:
        self.now = BEGIN
        self.started_count = 0
        self.processes: dict[Peer, Process] = {}
        self.alive: dict[Peer, Instance] = {}
        self.dead: dict[Peer, tuple[Instance, int]] = {}
        """The crashed instances that are still registered, and when their leases expire."""
        self.dials: dict[tuple[object, Peer], list[int]] = {}
        """The times at which each primary has dialed each of them."""
        self.callers: dict[Peer, Codec] = {}
        self.replies: list[tuple[Peer, Batch]] = []
        """The answers to callers that the test has not read yet."""
        self.wires: dict[tuple[Peer, Peer], list[Frame]] = {}
        self.partitioned: Peer | None = None
        """The instance that is partitioned from the others. All can still reach callers and the registry."""
        self.lead: LeaderKey | None = None
        self.record: StoreRecord | None = None
        self.written = 0
        """The revision of the record."""
        self.revision = 1
        self.delayed_writes: list[WriteReplicaSet] = []
        """Registry writes that timed out and may still take effect."""

    # -- processes ----------------------------------------------------------------------------------------------------

    def start(self, disk: Disk | None) -> None:
        self.started_count += 1
        instance = instance_of(SERVER, self.started_count, functions=("f",))
        self.alive[instance.peer] = instance
        self.processes[instance.peer] = Process(instance, disk, self.now)
        self.broadcast(InstanceUp(instance))

    def broadcast(self, event: Event) -> None:
        """Queue a registry event for later delivery."""
        for process in self.processes.values():
            if process.watched_servers:
                process.registry_events.append((self.now, event))

    def post(self, at: Peer, event: Event) -> None:
        self.perform(at, self.processes[at].harness.post(event))

    def perform(self, at: Peer, effects: list[Effect]) -> None:
        process = self.processes[at]
        for effect in effects:
            match effect:
                case Send(peer, batch):
                    self.wires.setdefault((at, peer), []).extend(process.codec.encode([batch]))
                case SendControl(peer, control):
                    self.wires.setdefault((at, peer), []).append((encode_control(control),))
                case Dial(peer) if peer in self.dead and process.node.primary is not None:
                    self.dials.setdefault((process.node.primary, peer), []).append(self.now)
                case HangUp(peer):
                    self.wires.pop((at, peer), None)
                case WatchServer():
                    process.watched_servers = True
                    registered = [*self.alive.values(), *(instance for instance, _ in self.dead.values())]
                    process.registry_events += [(self.now, InstanceUp(instance)) for instance in registered]
                    process.registry_events.append((self.now, InstancesListed(SERVER)))
                case PublishRole(role, term):
                    self.alive[at] = replace(self.alive[at], role=role, term=term)
                    self.broadcast(InstanceUp(self.alive[at]))
                case ReadReplicaSet() | WriteReplicaSet():
                    process.registry_requests.append(effect)
                case Persist():
                    assert not process.persists, "one write at a time"
                    process.persists.append(effect)
                case LogWarning(text):
                    assert "starts empty: " not in text, text

    def pass_time(self, ns: int) -> None:
        """Advance time in small steps, so that no process appears to have been paused."""
        self.now += ns
        for peer in [peer for peer, (_, expires_at) in self.dead.items() if expires_at <= self.now]:
            del self.dead[peer]
            self.broadcast(InstanceDown(SERVER, peer))
        for peer, process in list(self.processes.items()):
            self.perform(peer, process.harness.advance(ns=self.now - process.harness.now))

    def arrive(self, src: Peer, dst: Peer, frame: Frame) -> None:
        if dst in self.callers:
            decoded = self.callers[dst].decode(frame)
            self.replies += [(dst, batch) for batch in decoded] if isinstance(decoded, list) else []
        elif dst in self.dead and src in self.processes:
            decoded = Codec().decode(frame)
            for batch in decoded if isinstance(decoded, list) else ():
                self.post(src, Bounced(dst, batch, "the connection was refused"))
        elif dst in self.processes and (self.partitioned not in (src, dst) or src in self.callers):
            decoded = self.processes[dst].codec.decode(frame)
            for event in (
                [BatchReceived(src, one) for one in decoded]
                if isinstance(decoded, list)
                else [ControlReceived(src, decoded)]
            ):
                self.post(dst, event)

    def synced(self, at: Peer, *, full: bool = False) -> None:
        """Complete the disk's pending write."""
        process = self.processes[at]
        persist = process.persists.pop()
        assert process.disk is not None
        full = full or process.disk.full
        if not full:
            process.disk.write(persist)
        self.post(at, Persisted(persist.write_id, "it is full" if full else ""))

    # -- the registry -------------------------------------------------------------------------------------------------

    def write(self, effect: WriteReplicaSet) -> int | None:
        """Run the transaction, which requires the current term and the current record revision."""
        if self.lead is None or self.lead.term != effect.term or self.written != effect.revision:
            return None
        self.revision += 1
        self.record, self.written = effect.record, self.revision
        return self.revision

    def grant(self, at: Peer) -> None:
        """Perform the process's next registry request."""
        ask = self.processes[at].registry_requests.pop(0)
        found = ReplicaSetRead(ask.term, self.record, self.written)
        self.post(
            at, ReplicaSetWritten(ask.term, ask.record, self.write(ask)) if isinstance(ask, WriteReplicaSet) else found
        )

    def elect(self, which: int) -> None:
        """Elect the instance with index `which` if there is no leader, or else renew the leader's lease."""
        if self.lead is not None and (self.lead.holder not in self.alive or self.lead.until <= self.now):
            self.depose()
        if self.lead is None:
            if which >= len(self.alive):
                return
            self.revision += 1
            self.lead = LeaderKey(list(self.alive)[which], self.revision, 0)
        self.lead = self.lead._replace(until=self.now + LEASE_NS)
        self.post(self.lead.holder, Elected(self.lead.term, self.lead.until - LEASE_MARGIN_NS))

    def depose(self) -> None:
        """Delete the leader's key. A live leader finds out later."""
        if self.lead is not None and self.lead.holder in self.processes:
            self.processes[self.lead.holder].registry_events.append((self.now, Deposed()))
        self.lead = None

    # -- progress without faults --------------------------------------------------------------------------------------

    def deliver_all(self) -> None:
        """Deliver everything that is in transit."""
        self.elect(0)
        for peer, process in self.processes.items():
            while process.registry_events:
                self.post(peer, process.registry_events.pop(0)[1])
            while process.registry_requests:
                self.grant(peer)
            while process.persists and not (process.disk and process.disk.hangs):
                self.synced(peer)
        for ends in sorted(self.wires):
            frames, self.wires[ends] = self.wires.get(ends, []), []
            for frame in frames:
                self.arrive(*ends, frame)


def rows_of(store: StoreContent) -> list[Row]:
    """Return all rows of a store."""
    items, rest = store.snapshot()
    return [*(KeyRow(key, item) for key, item in items), *rest]

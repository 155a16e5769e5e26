"""A cluster of bare nodes: a clock, a network of encoded frames, and a registry with elections.

It has no runtime and no threads, so it runs a job in a small fraction of the simulator's time. Unlike the system state
machine, it keeps time: a frame takes `LATENCY_NS`, and each node gets its ticks when it asks for them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from heapq import heappop, heappush
from itertools import count
from random import Random

from palm.core.client.node import ClientNode
from palm.core.effect import Drained, Effect, PublishRole, Resign, Send, SendControl, WatchClient, WatchServer
from palm.core.event import (
    BatchReceived,
    Bounced,
    ClientGone,
    ControlReceived,
    Deposed,
    DrainRequested,
    Elected,
    Event,
    InstanceDown,
    InstancesListed,
    InstanceUp,
    LinkClosed,
    RegistryReachable,
    Tick,
)
from palm.core.message import Frame, Instance, Peer
from palm.core.node import NEVER_NS, Node
from palm.core.parallel.butterfly import ButterflyNode
from palm.testing.harness import NS
from palm.wire.codec import Codec
from palm.wire.control import encode_control
from tests.core.nodes import BEGIN

MS = NS // 1_000
LATENCY_NS, REGISTRY_LATENCY_NS, POLL_NS, LEASE_NS, HANDOVER_NS = MS, 3 * MS, 20 * MS, 5 * NS, NS
FOREVER_NS = BEGIN + 10**6 * NS


class Process:
    """A node's driver. A subclass performs the effects that are not for the network or the registry."""

    def __init__(self, world: World, peer: Peer, node: Node) -> None:
        self.world, self.peer, self.node, self.codec = world, peer, node, Codec()
        self.is_alive, self.is_drained, self.frozen_until = True, False, 0
        self.watched: set[str] = set()
        self._tick_at = NEVER_NS
        world.processes[peer] = self

    def after(self, delay_ns: int, action: Callable[..., object], *arguments: object) -> None:
        """Call `action` later, once this process is not frozen, and unless it has died."""
        self.world.at(self.world.now + delay_ns, self._call, action, arguments)

    def _call(self, action: Callable[..., object], arguments: tuple) -> None:
        if self.frozen_until > self.world.now:
            self.world.at(self.frozen_until, self._call, action, arguments)
        elif self.is_alive:
            action(*arguments)

    def post(self, event: Event) -> None:
        now, fast_path = self.world.now, getattr(self.node, "fast_path", None)
        effects = fast_path.handle(event, now) if fast_path and self.world.uses_fast_paths else None
        if effects is None:
            effects, wake_at = self.node.handle(event, now), self.node.deadline or NEVER_NS
        else:
            wake_at = fast_path.finish_bookkeeping()
        if wake_at < self._tick_at:
            self._tick_at = wake_at
            self.after(max(0, wake_at - now), self._tick, wake_at)
        for effect in effects:
            self._route(effect)

    def _tick(self, wake_at: int) -> None:
        if wake_at == self._tick_at:
            self._tick_at = NEVER_NS
            self.post(Tick())

    def _route(self, effect: Effect) -> None:
        world = self.world
        match effect:
            case Send(peer, batch) if world.bounces(self.peer, peer):
                self.after(0, self.post, Bounced(peer, batch, "unreachable"))
            case Send(peer, batch):
                for frame in self.codec.encode([batch]):
                    world.send(self.peer, peer, frame)
            case SendControl(peer) if world.has_hung_up(peer):
                self.after(0, self.post, LinkClosed(peer))
            case SendControl(peer, control):
                world.send(self.peer, peer, (encode_control(control),))
            case WatchServer(server):
                world.watch(self, server)
            case PublishRole(role, term, silent_leader, unreachable):
                changes = {"silent_leader": silent_leader, "leader_unreachable_by_client": unreachable}
                world.publish(replace(world.records[self.peer], role=role, term=term, **changes))
            case Resign():
                self.after(0, world.resign, self)
            case WatchClient(client) if not world.processes[client].is_alive:
                self.after(LEASE_NS, self.post, ClientGone(client))
            case Drained():
                self.is_drained = True
            case _:
                self.perform(effect)

    def perform(self, effect: Effect) -> None:
        raise NotImplementedError

    def receive(self, sender: Peer, frame: Frame) -> None:
        decoded = self.codec.decode(frame)
        if isinstance(decoded, list):
            for batch in decoded:
                self.post(BatchReceived(sender, batch))
        else:
            self.post(ControlReceived(sender, decoded))


class World:
    drain_ns: int | None = None
    """The value of `--drain`, or None for a drain that is extended until its messages have ended."""

    def __init__(self, rng: Random, *, uses_fast_paths: bool) -> None:
        self.now, self.rng, self.uses_fast_paths = BEGIN, rng, uses_fast_paths
        self.processes: dict[Peer, Process] = {}
        self.records: dict[Peer, Instance] = {}
        self.leaders: dict[str, Process] = {}
        self.noise: dict[str, int] = {}
        """Until when a tenth of all frames are lost ("lose"), duplicated ("double") or delayed ("delay")."""
        self.cut_until: dict[frozenset[Peer], int] = {}
        self.is_cut_noticed = False
        """Whether a sender learns that a batch could not cross a cut."""
        self._events: list[tuple[int, int, Callable[..., object], tuple]] = []
        self._numbers = count(1)

    def at(self, time: int, action: Callable[..., object], *arguments: object) -> None:
        heappush(self._events, (time, next(self._numbers), action, arguments))

    def run(self, duration_ns: int, until: Callable[[], bool] = bool) -> None:
        end = self.now + duration_ns
        while self._events and self._events[0][0] <= end:
            if until():
                return
            self.now, _, action, arguments = heappop(self._events)
            action(*arguments)
        self.now = end

    # -- the network --------------------------------------------------------------------------------------------------

    def send(self, sender: Peer, receiver: Peer, frame: Frame) -> None:
        noise = [kind for kind, until in self.noise.items() if until > self.now and self.rng.random() < 0.1]
        if "lose" in noise or self._is_cut(sender, receiver):
            return
        delays = [LATENCY_NS + ("delay" in noise) * 30 * MS] + [20 * MS] * ("double" in noise)
        for delay_ns in delays:
            self.processes[receiver].after(delay_ns, self.processes[receiver].receive, sender, frame)

    def bounces(self, sender: Peer, receiver: Peer) -> bool:
        return self.has_hung_up(receiver) or (self.is_cut_noticed and self._is_cut(sender, receiver))

    def has_hung_up(self, peer: Peer) -> bool:
        """Whether this is a dead client. A connection to a server would be opened again, and so reveals nothing."""
        return not self.processes[peer].is_alive and isinstance(self.processes[peer].node, ClientNode)

    def _is_cut(self, sender: Peer, receiver: Peer) -> bool:
        return bool(self.cut_until) and self.cut_until.get(frozenset((sender, receiver)), 0) > self.now

    # -- the registry -------------------------------------------------------------------------------------------------

    def register(self, process: Process, record: Instance) -> None:
        self.publish(record)
        if isinstance(process.node, ButterflyNode):
            process.post(RegistryReachable(self.now + 3_600 * NS))
            self.watch(process, record.server)
            self._elect(record.server)

    def publish(self, record: Instance) -> None:
        self.records[record.peer] = record
        self._broadcast(record.server, InstanceUp(record))

    def watch(self, process: Process, server: str) -> None:
        process.watched.add(server)
        listed = [InstanceUp(record) for record in self.records.values() if record.server == server]
        for event in (*listed, InstancesListed(server)):
            process.after(REGISTRY_LATENCY_NS, process.post, event)

    def _broadcast(self, server: str, event: Event) -> None:
        for process in self.processes.values():
            if server in process.watched:
                process.after(REGISTRY_LATENCY_NS, process.post, event)

    def _deregister(self, process: Process, *, died: bool) -> None:
        server = self.records.pop(process.peer).server
        self._broadcast(server, InstanceDown(server, process.peer, died))
        if self.leaders.get(server) is process:
            del self.leaders[server]
            self._elect(server)

    def _elect(self, server: str, former: Process | None = None) -> None:
        peers = [peer for peer, record in self.records.items() if record.server == server and not record.draining]
        candidates = [self.processes[peer] for peer in peers if self.processes[peer].is_alive]
        if candidates and server not in self.leaders:
            leader = self.leaders[server] = self.rng.choice(
                [one for one in candidates if one is not former] or [former]
            )
            leader.after(2 * REGISTRY_LATENCY_NS, leader.post, Elected(next(self._numbers), FOREVER_NS))

    def lapse(self, process: Process) -> None:
        """Let the lease of a living instance run out. It registers again at once."""
        record = self.records[process.peer]
        self.resign(process)
        self._broadcast(record.server, InstanceDown(record.server, process.peer))
        self.publish(record)

    def resign(self, process: Process) -> None:
        for server in [server for server, leader in self.leaders.items() if leader is process]:
            del self.leaders[server]
            process.after(2 * REGISTRY_LATENCY_NS, process.post, Deposed())
            self._elect(server, process)

    # -- stopping -----------------------------------------------------------------------------------------------------

    def crash(self, process: Process, *, is_supervised: bool) -> None:
        """A supervisor reports a death at once. Otherwise the lease has to run out."""
        process.is_alive = False
        self.at(
            self.now + (POLL_NS if is_supervised else LEASE_NS), lambda: self._deregister(process, died=is_supervised)
        )

    def drain(self, process: Process) -> None:
        """Stop an instance in the steps of `palm.runtime.shutdown`."""
        self.publish(replace(self.records[process.peer], draining=True))
        process.post(DrainRequested(ends_at=None if self.drain_ns is None else self.now + self.drain_ns))
        process.after(POLL_NS, self._await_drain, process, self.now + HANDOVER_NS)

    def _await_drain(self, process: Process, resign_at: int) -> None:
        if process.is_drained or (self.now >= resign_at and not getattr(process.node, "must_keep_leading", False)):
            self.resign(process)
        if process.is_drained:
            process.after(POLL_NS, self._linger, process)
        else:
            process.after(POLL_NS, self._await_drain, process, resign_at)

    def _linger(self, process: Process) -> None:
        announced_at = self.now
        server = process.node.server if isinstance(process.node, ButterflyNode) else process.node

        def exit_if_confirmed() -> None:
            if not process.node.is_drain_confirmed(announced_at) and self.now < announced_at + NS:
                process.after(POLL_NS, exit_if_confirmed)
            elif server.late_batch_at >= announced_at or server.is_needed(self.now):
                self._linger(process)
            else:
                process.is_alive = False
                self._deregister(process, died=False)

        process.post(DrainRequested())
        process.after(POLL_NS, exit_if_confirmed)

"""Injects faults into single messages between real processes, by wrapping each process's transport and registry client.

This module runs the simulator's network model (`palm.sim.network`) on the real clock. A lost frame is never passed to
ZeroMQ, a delayed frame is passed later, and a duplicated frame is passed twice. Faults are applied at the sender, so
the TCP connection stays open during a simulated network partition, and only PALM's own timeouts can detect the
partition. Traffic within one host is not affected. Faults that break TCP connections are injected by
`palm.testbed.proxies`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any, AsyncIterator, Awaitable, Callable, Mapping, Sequence, TypeVar

from palm.errors import AuthRefused, Indefinite, RegistryError, RegistryRefused, RegistryTimeout, RegistryUnavailable
from palm.ports.registry import (
    NO_LEASE,
    Committed,
    Compare,
    Lease,
    LeaseId,
    Listing,
    Operation,
    Registry,
    Revision,
    StorageUsage,
    Watch,
    WatchEvent,
)
from palm.ports.transport import (
    Address,
    Arrival,
    Frame,
    GuardedTransport,
    Peer,
    PeerGone,
    Sink,
)
from palm.sim.network import Network, Pipe
from palm.sim.registry.server import REGISTRY_MACHINE as REGISTRY
from palm.testbed.proxies import Proxies

T = TypeVar("T")
TIMEOUT_S = 5.0
UNUSED_PREFIX = "/nobody/"
KEEP_ALIVE_TTL_DIVISOR = 4
"""A lease renewal times out after a quarter of the lease's TTL, as in PALM's etcd client. Other calls use
`TIMEOUT_S`.
"""


class ShimTransport:
    """Wraps a process's transport (`palm.ports.transport.GuardedTransport`) to lose, delay or duplicate the frames that
    it sends.

    `name` is the name of the process, and `machine` is the name of its host in the scenario. `machines` maps peers to
    their hosts, and may gain entries later. No faults are injected into traffic to a peer that is not in `machines`.
    Connections to peers go through `proxies`, or are direct if `proxies` is None.
    """

    def __init__(
        self,
        inner: GuardedTransport,
        network: Network,
        name: str,
        machine: str,
        machines: Mapping[Peer, str],
        proxies: Proxies | None = None,
    ) -> None:
        self.peer = inner.peer
        self.counters = inner.counters
        self._inner = inner
        self._proxies = proxies
        self._network = network
        self._name = name
        self._machine = machine
        self._machines = machines
        self._pipes: dict[Peer, Pipe[Frame]] = {}
        self._dialed: dict[Peer, None] = {}

    def __getattr__(self, name: str) -> Any:  # the rest of the wrapped transport's interface
        return getattr(self._inner, name)

    def start(self, sink: Sink) -> None:
        def filtered_sink(arrivals: list[Arrival]) -> None:
            """Forward incoming transport events. Drop a disconnection event (`PeerGone`) if a simulated network
            partition separates this process from that peer.
            """
            reachable = [
                arrived for arrived in arrivals if not isinstance(arrived, PeerGone) or self._is_reachable(arrived.peer)
            ]
            if reachable:
                sink(reachable)

        self._inner.start(filtered_sink)

    def connect(self, peer: Peer, address: Address) -> None:
        self._dialed[peer] = None
        if self._proxies is None:
            self._inner.connect(peer, address)
        else:
            self._inner.connect(peer, self._proxies.to_peer(peer, self._machines.get(peer, self._machine), address))
            self._proxies.close_peer(peer, keep=address)

    def disconnect(self, peer: Peer) -> None:
        self._dialed.pop(peer, None)
        pipe = self._pipes.pop(peer, None)
        if pipe is None:
            self._close_connection(peer)
        else:
            pipe.call_after_delivery(partial(self._close_when_flushed, peer, pipe), 0)

    def send(self, peer: Peer, frame: Frame) -> None:
        pipe = self._pipes.get(peer)
        if pipe is None:
            machine = self._machines.get(peer, self._machine)
            if machine == self._machine:
                self._inner.send(peer, frame)
                return
            pipe = self._pipes[peer] = self._pipe(peer, machine)
        pipe.send(frame, frame)

    def _is_reachable(self, peer: Peer) -> bool:
        machine = self._machines.get(peer, self._machine)
        return machine == self._machine or self._network.is_connected(self._machine, machine)

    def _close_when_flushed(self, peer: Peer, pipe: Pipe[Frame]) -> None:
        """Close the connection to a peer, now that the frames sent before `disconnect` was called have been
        delivered.
        """
        pipe.closed = True
        if peer not in self._dialed:  # otherwise it has been dialed again
            self._close_connection(peer)

    def _close_connection(self, peer: Peer) -> None:
        self._inner.disconnect(peer)
        if self._proxies is not None:
            self._proxies.close_peer(peer)

    def _pipe(self, peer: Peer, machine: str) -> Pipe[Frame]:
        def deliver(frames: list[Frame]) -> None:
            pipe.mark_read(len(frames))
            for frame in frames:
                self._inner.send(peer, frame)

        pipe: Pipe[Frame] = self._network.pipe(
            (self._machine, self._name), (machine, peer), f"{self._name}->{peer}", deliver
        )
        return pipe


class ShimRegistry:
    """Wraps a process's registry client (`palm.ports.registry.Registry`) to lose or delay its requests and responses.

    If a request or its response is lost, the call fails after the timeout that the real etcd client would use. The
    `failures` attribute counts the calls that failed because of the registry itself, and not because of an injected
    network fault.

    `name` is the name of the process, and `machine` is the name of its host in the scenario. The `watching` argument is
    the registry client to use for watches, and defaults to the wrapped client `inner`. The `write_fault` callback is
    called before each write, and may return a function that drops the write or its response. The `may_write` callback
    decides whether the process may change keys. The `on_events` callback receives each batch of watch events.
    """

    def __init__(
        self,
        inner: Registry,
        network: Network,
        name: str,
        machine: str,
        timeout_s: float = TIMEOUT_S,
        *,
        watching: Registry | None = None,
        write_fault: Callable[[], Callable[[], None] | None] = lambda: None,
        may_write: Callable[[], bool] = lambda: True,
        on_events: Callable[[tuple[WatchEvent, ...]], None] = lambda changes: None,
    ) -> None:
        self._inner = inner
        self._may_write = may_write
        self._watching = inner if watching is None else watching
        self._write_fault = write_fault
        self._on_events = on_events
        self._timeout_s = timeout_s
        self._network = network
        self._machine = machine
        self.failures = 0
        self._ttl_s: dict[LeaseId, int] = {}
        ends = (machine, name), (REGISTRY, REGISTRY)
        self._up = _RegistryPipe(network, *ends, f"{name}->{REGISTRY}")
        self._down = _RegistryPipe(network, ends[1], ends[0], f"{REGISTRY}->{name}")

    async def grant(self, ttl_s: int) -> Lease:
        lease = await self._write("grant", lambda: self._inner.grant(ttl_s))
        self._ttl_s[lease.id] = lease.ttl_s
        return lease

    async def keep_alive(self, lease: LeaseId) -> int:
        timeout_s = self._ttl_s.get(lease, KEEP_ALIVE_TTL_DIVISOR * self._timeout_s) / KEEP_ALIVE_TTL_DIVISOR
        return await self._request("keep_alive", lambda: self._inner.keep_alive(lease), timeout_s)

    async def revoke(self, lease: LeaseId) -> None:
        await self._write("revoke", lambda: self._inner.revoke(lease))

    async def get(self, prefix: str, *, at: Revision | None = None) -> Listing:
        return await self._request("get", lambda: self._inner.get(prefix, at=at))

    async def requires_login(self) -> bool:
        return await self._request("requires_login", self._inner.requires_login)

    async def usage(self) -> StorageUsage:
        return await self._request("usage", self._inner.usage)

    async def put(self, key: str, value: bytes, lease: LeaseId = NO_LEASE) -> Revision:
        return await self._change("put", lambda: self._inner.put(key, value, lease))

    async def delete(self, key: str) -> int:
        return await self._change("delete", lambda: self._inner.delete(key))

    async def transact(
        self, compare: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation] = ()
    ) -> Committed:
        try:
            return await self._change("transact", lambda: self._inner.transact(compare, then, otherwise))
        except RegistryTimeout as error:
            raise Indefinite(f"a transaction may have been applied: {error}") from error

    def watch(self, prefix: str, after: Revision) -> Watch:
        return _ShimWatch(self._watching.watch(prefix, after), self._network, self._machine, self._on_events)

    async def aclose(self) -> None:
        await self._inner.aclose()
        if self._watching is not self._inner:
            await self._watching.aclose()

    async def _change(self, operation: str, request: Callable[[], Awaitable[T]]) -> T:
        """Perform a registry request that changes keys. The request is refused if the fault script has currently
        revoked this process's write access. Lease operations do not go through this method and are never denied.
        """
        if not self._may_write():
            raise AuthRefused(f"the registry refused {operation}: permission denied")
        return await self._write(operation, request)

    async def _write(self, operation: str, request: Callable[[], Awaitable[T]]) -> T:
        inject_fault = self._write_fault()
        if inject_fault is not None:
            with suppress(RegistryError):  # the write will fail in the same way
                await self._inner.get(UNUSED_PREFIX)  # make sure that a connection exists for the fault to act on
            inject_fault()
        return await self._request(operation, request)

    async def _request(self, operation: str, request: Callable[[], Awaitable[T]], timeout_s: float | None = None) -> T:
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        until = asyncio.get_running_loop().time() + timeout_s
        if not await self._up.transmit(until):
            raise RegistryUnavailable(f"{operation}: no answer from the registry in {timeout_s:g} s: the link is cut")
        try:
            reply = await request()
        except RegistryError as error:
            is_unavailable = isinstance(error, RegistryUnavailable | RegistryTimeout | Indefinite)
            self.failures += is_unavailable or type(error) is RegistryRefused  # the base class itself means NOSPACE
            raise
        if not await self._down.transmit(until):
            raise RegistryTimeout(f"{operation}: the registry did not reply within {timeout_s:g} s")
        return reply


class _RegistryPipe:
    """Simulates the link between a process and the registry in one direction, either for requests or for responses."""

    def __init__(self, network: Network, src: tuple[str, str], dst: tuple[str, str], name: str) -> None:
        self._pipe: Pipe[asyncio.Future[None]] = network.pipe(src, dst, name, self._arrive)

    async def transmit(self, until: float) -> bool:
        """Wait for the simulated network delay of one message. If the message has not arrived by the deadline
        `until` (on the event loop's clock), return False then.
        """
        loop = asyncio.get_running_loop()
        delivery: asyncio.Future[None] = loop.create_future()
        self._pipe.send(delivery, (b"",))
        await asyncio.wait([delivery], timeout=max(0.0, until - loop.time()))
        return delivery.done()

    def _arrive(self, delivery: list[asyncio.Future[None]]) -> None:
        self._pipe.mark_read(len(delivery))
        for future in delivery:
            if not future.done():  # otherwise it is a duplicate, or the wait was cancelled
                future.set_result(None)


class _ShimWatch:
    """An etcd watch whose events are delayed, but never lost, while a simulated partition separates the process from
    the registry. Delaying the events imitates TCP, which retransmits data after a partition ends.
    """

    def __init__(
        self, inner: Watch, network: Network, machine: str, on_events: Callable[[tuple[WatchEvent, ...]], None]
    ) -> None:
        self._inner = inner
        self._on_events = on_events
        self._network = network
        self._machine = machine

    async def __aiter__(self) -> AsyncIterator[tuple[WatchEvent, ...]]:
        async for changes in self._inner:
            await self._wait_for_link()
            self._on_events(changes)
            yield changes

    async def aclose(self) -> None:
        await self._inner.aclose()

    async def _wait_for_link(self) -> None:
        if self._network.is_connected(self._machine, REGISTRY):
            return
        self._network.count_partition_hit(self._machine, REGISTRY)
        changed = asyncio.Event()
        self._network.on_change(self, changed.set)
        try:
            while not self._network.is_connected(self._machine, REGISTRY):
                changed.clear()
                await changed.wait()
        finally:
            self._network.on_change(self, None)

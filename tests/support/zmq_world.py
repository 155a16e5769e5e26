"""A loopback `World` for the transport's conformance suite, and a listener for tests with hostile peers."""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from typing import Callable

from palm.core.peers.address import with_key
from palm.net.zmq.keys import KeyPair
from palm.net.zmq.transport import TransportSettings, ZmqTransport
from palm.ports.transport import Address, Arrival, Arrived, Frame, Peer
from palm.wire.fragments import with_reassembly_flag
from tests.conformance.ports.transport import Inbox, Member


class ZmqWorld:
    """Use as `async with ZmqWorld() as world`. On exit, all members are closed and all addresses released."""

    connect_timeout_s = 1.0
    hold_frames = 600
    high_water_bytes = 16 << 20
    drain = 64
    max_frame_bytes = 3 * 1024 * 1024
    at_once_s = 1.5

    def __init__(self, *, hold_when_refused: bool = True, guarded: bool = False) -> None:
        """With `guarded`, each member accepts connections only from other members."""
        self.hold_when_refused = hold_when_refused
        self.guarded = guarded
        self._uses_keys = guarded
        self.outsiders: set[Peer] = set()
        self.friends: set[Peer] = set()
        """Peers that are admitted like members."""
        self._members: list[Member] = []
        self._reserved: list[socket.socket] = []
        self._keys_at: dict[Address, KeyPair] = {}
        """The keys of the future listener at each reserved address."""

    async def __aenter__(self) -> ZmqWorld:
        return self

    async def __aexit__(self, *_: object) -> None:
        for member in self._members:
            await member.transport.aclose()
        for reservation in self._reserved:
            reservation.close()

    async def member(self, name: str, at: Address | None = None) -> Member:
        keys = self._keys_at.get(at or "") or KeyPair()
        transport = ZmqTransport(
            keys.peer if self._uses_keys else new_peer(name),
            TransportSettings(
                bind_port=int(at.rpartition(":")[2]) if at else 0,
                connect_timeout_s=self.connect_timeout_s,
                hold_when_refused=self.hold_when_refused,
                hold_frames=self.hold_frames,
                high_water_bytes=self.high_water_bytes,
                drain=self.drain,
                max_frame_bytes=self.max_frame_bytes,
            ),
            keys,
        )
        member = Member(transport, Inbox())
        transport.start(member.inbox)
        if self.guarded:
            transport.guard(self.may_join)
        self._members.append(member)
        return member

    def may_join(self, peer: Peer) -> bool:
        members = self.friends.union(member.peer for member in self._members)
        return peer in members - self.outsiders

    def reserve(self) -> Address:
        # A socket that is bound but not listening refuses dialers and reserves the port, which a listener can still
        # share.
        reservation = socket.socket()
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        self._reserved.append(reservation)
        address = f"tcp://127.0.0.1:{reservation.getsockname()[1]}"
        if self.guarded:
            keys = KeyPair()
            address = with_key(address, keys.key)
            self._keys_at[address] = keys
        return address

    async def crash(self, member: Member) -> None:
        await member.transport.aclose(linger_s=0.0)

    async def run_until(self, reached: Callable[[], bool], timeout_s: float) -> bool:
        start = time.monotonic()
        while not reached():
            if (waited_s := time.monotonic() - start) >= timeout_s:
                return False
            await asyncio.sleep(max(0.001, min(waited_s / 20, 0.02)))  # long waits poll less often
        return True

    async def sleep(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)

    def now(self) -> int:
        return time.monotonic_ns()


def new_peer(name: str) -> Peer:
    return with_reassembly_flag(f"{name}-{secrets.token_hex(8)}")


class HostileTarget:
    """A context manager with a listening member and a well-behaved peer that it echoes to, for tests with hostile
    peers.

    The event loop runs only during `run`. Nothing is read in between, as when user code holds the thread.
    """

    def __enter__(self) -> HostileTarget:
        self.runner = asyncio.Runner()
        self.world = ZmqWorld()
        self.server, self.good = self.runner.run(self._open())
        self.port = int(self.server.transport.bind().rpartition(":")[2])
        self._request_count = 0
        self.assert_good_peer_is_served()
        return self

    def __exit__(self, *_: object) -> None:
        self.runner.run(self.world.__aexit__())
        self.runner.close()

    async def _open(self) -> tuple[Member, Member]:
        server, good = await self.world.member("server"), await self.world.member("good-peer")
        good.transport.connect(server.peer, server.transport.bind())

        def echo_good(arrival: Arrival) -> None:
            if isinstance(arrival, Arrived) and arrival.peer == good.peer:
                for frame in arrival.frames:
                    server.transport.send(good.peer, frame)

        server.inbox.react = echo_good
        return server, good

    def assert_good_peer_is_served(self) -> None:
        """Check that the good peer's next request is echoed back."""
        self._request_count += 1
        question: Frame = (b"question %d" % self._request_count, b"with payload")
        self.good.inbox.arrivals.clear()
        self.good.transport.send(self.server.peer, question)
        assert self.run_until(lambda: bool(self.good.inbox.arrivals)), "the good peer got no answer"
        assert self.good.inbox.arrivals == [Arrived(self.server.peer, [question])]

    def run_until(self, reached: Callable[[], bool], timeout_s: float = 120.0) -> bool:
        return self.runner.run(self.world.run_until(reached, timeout_s))

    def take_arrivals(self) -> list[Arrival]:
        """Return and clear the arrivals from all peers except the good one."""
        arrivals = [a for a in self.server.inbox.arrivals if a.peer != self.good.peer]
        self.server.inbox.arrivals.clear()
        return arrivals

    @property
    def bad_frames(self) -> int:
        return self.server.transport.counters.bad_frames

"""The environment and helpers for the transport port's checks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Protocol

from palm.ports.transport import Address, Arrival, Arrived, Frame, Peer, PeerGone, Transport, Undeliverable

UNKNOWN_PEER = Peer("nobody-ever-had-this-id")
WAIT_TIMEOUT_S = 10.0
"""How long a check waits for an expected event. It is generous because only a failing check waits this long."""


@dataclass(slots=True)
class Inbox:
    """A sink that records arrivals in order. If `react` is set, it is called inside the sink with each arrival."""

    arrivals: list[Arrival] = field(default_factory=list)
    batches: list[int] = field(default_factory=list)
    """The number of frames in each call of the sink."""
    react: Callable[[Arrival], None] | None = None
    inside: bool = False
    gone: list[PeerGone] = field(default_factory=list)
    """The peers reported as gone. `arrivals` holds only events about frames."""

    def __call__(self, arrivals: list[Arrival]) -> None:
        assert not self.inside, "the sink was called from inside the sink"
        assert arrivals, "the sink was called with nothing"
        self.inside = True
        self.batches.append(sum(len(arrival.frames) for arrival in arrivals))
        self.gone += [arrival for arrival in arrivals if isinstance(arrival, PeerGone)]
        arrivals = [arrival for arrival in arrivals if not isinstance(arrival, PeerGone)]
        self.arrivals.extend(arrivals)
        if self.react is not None:
            for arrival in arrivals:
                self.react(arrival)
        self.inside = False

    def received(self, peer: Peer | None = None) -> list[Frame]:
        """Return the frames received from `peer` (None for any peer), in order."""
        return [
            frame
            for arrival in self.arrivals
            if isinstance(arrival, Arrived) and peer in (None, arrival.peer)
            for frame in arrival.frames
        ]

    def returned(self, peer: Peer | None = None, reason: str | None = None) -> list[Frame]:
        """Return the undeliverable frames for `peer` and `reason` (None for any), in the order they came back."""
        return [
            frame
            for arrival in self.arrivals
            if isinstance(arrival, Undeliverable) and peer in (None, arrival.peer) and reason in (None, arrival.reason)
            for frame in arrival.frames
        ]


@dataclass(frozen=True, slots=True)
class Member:
    """A started transport and the inbox that is its sink. It listens once `transport.bind()` is called."""

    transport: Transport
    inbox: Inbox

    @property
    def peer(self) -> Peer:
        return self.transport.peer


class World(Protocol):
    """A network to which members can be added. Closing it closes everything that it created."""

    connect_timeout_s: float
    """A transport setting, like the fields below. At most 2 s, to save real time. Frames are held even if the
    connection is refused.
    """
    hold_frames: int
    """Between 500 and 2,000."""
    high_water_bytes: int
    """16 MiB."""
    drain: int
    """At most 100."""
    max_frame_bytes: int
    """At most 4 MiB, and more than 2 MiB."""
    at_once_s: float
    """The time limit for an immediate event. Even on a busy machine, it is shorter than detection by heartbeat."""

    async def member(self, name: str, at: Address | None = None) -> Member:
        """Start a transport with a fresh peer id on its own host, called `name`.

        It binds to `at`, an address from `reserve`, or to any address if that is None.
        """
        ...

    def reserve(self) -> Address:
        """Return an unused address, which is unreachable until a member binds to it."""
        ...

    async def crash(self, member: Member) -> None:
        """Crash the member without flushing its frames. Its address is free afterwards."""
        ...

    async def run_until(self, reached: Callable[[], bool], timeout_s: float) -> bool:
        """Run until `reached()`, which is polled, is true or `timeout_s` has passed. Return its last value."""
        ...

    async def sleep(self, duration_s: float) -> None: ...

    def now(self) -> int:
        """Nanoseconds on a clock that all members share."""
        ...


Check = Callable[[World], Awaitable[None]]


async def linked(world: World) -> tuple[Member, Member]:
    """Return a listening server and a client that has dialed it."""
    server, client = await world.member("server"), await world.member("client")
    client.transport.connect(server.peer, server.transport.bind())
    return server, client


def numbered(count: int) -> list[Frame]:
    return [(b"%d" % number,) for number in range(count)]


def echo_with(member: Member) -> Callable[[Arrival], None]:
    """Return a reaction that sends each frame back to its sender."""

    def echo(arrival: Arrival) -> None:
        if isinstance(arrival, Arrived):
            for frame in arrival.frames:
                member.transport.send(arrival.peer, frame)

    return echo


async def arrived(world: World, at: Member, source: Peer, expected: list[Frame]) -> None:
    """Wait for the frames from `source`, and check that they are exactly `expected`."""
    await world.run_until(lambda: frames_from(at.inbox, source) >= len(expected), WAIT_TIMEOUT_S)
    await world.sleep(0.05)
    got = at.inbox.received(source)
    assert len(got) == len(expected), f"{len(got)} frames arrived, not {len(expected)}"
    assert got == expected, f"first difference at frame {next(i for i, f in enumerate(got) if f != expected[i])}"


async def returned(world: World, at: Member, peer: Peer, reason: str, expected: list[Frame]) -> None:
    """Wait until frames for `peer` are returned for `reason`, and check that they are exactly `expected`."""
    await world.run_until(lambda: len(at.inbox.returned(peer)) >= len(expected), WAIT_TIMEOUT_S)
    assert at.inbox.returned(peer, reason) == expected, at.inbox.arrivals[:10]


def frames_from(inbox: Inbox, source: Peer) -> int:
    return sum(len(a.frames) for a in inbox.arrivals if isinstance(a, Arrived) and a.peer == source)

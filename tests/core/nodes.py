"""Shared fixtures for node tests: peers, routes, batches, and connected nodes in a harness."""

from __future__ import annotations

from fractions import Fraction
from math import prod
from typing import Any, Sequence

from palm.core.client.node import ClientNode
from palm.core.delivery.parts import path_of
from palm.core.effect import Demand, Effect, Invoke, Send, SendControl
from palm.core.event import (
    BatchReceived,
    ControlReceived,
    Event,
    InstanceDown,
    InstancesListed,
    InstanceUp,
    JobSpec,
    Offered,
    Opened,
)
from palm.core.instance import PROTOCOL_VERSION
from palm.core.ledger import Ledger
from palm.core.message import Batch, Done, Header, Hello, Instance, JobId, Payload, Peer, Ping, Pong, Welcome
from palm.core.node import NEVER_NS
from palm.core.route import parse_route
from palm.core.server.node import ServerNode
from palm.testing.harness import NS, Harness, Step
from palm.wire.fold import TABLE_CODEC
from tests.core.invocations import finished
from tests.support.rare_states import reach

CLIENT = Peer("client-000000000")
OTHER_CLIENT = Peer("client-111111111")
FIRST = parse_route("one.f")
BOTH = parse_route(["one.f", "two.g"])
JOB = JobId(CLIENT, 7, 1)
HEADER = Header(JOB, FIRST, 0)
BEGIN = 1_000 * NS
"""A nonzero start time, since a real clock does not start with its process."""


def peer_of(server: str, index: int = 0) -> Peer:
    return Peer(f"{server}-{index}-0000000000"[:32])


def latest_ping(node: Harness, peer: Peer) -> int:
    """Return the number of the latest ping sent to the peer."""
    return max((control.number for control in node.controls_sent_to(peer) if isinstance(control, Ping)), default=1)


def published(*, functions: tuple[str, ...], **fields: Any) -> Instance:
    """Return a record like those of `describe_instance`, with `fields` in place of the defaults.

    The functions have no limit on their concurrency, like coroutines, unless `fields` has `slots`.
    """
    kind = "SinkServer" if fields.get("join") else "RegisteredServer"
    if fields.get("role") in ("leader", "worker", "alone"):
        kind = "ButterflyServer"
    return Instance(functions=functions, **{"kind": kind, "slots": (0,) * len(functions)} | fields)


def instance_of(server: str, index: int = 0, *, functions: tuple[str, ...] = ("f", "g"), **fields: Any) -> Instance:
    peer = peer_of(server, index)
    return published(server=server, peer=peer, functions=functions, **{"address": f"sim://{peer}:1"} | fields)


def hello_to(peer: Peer, *, server: str = "", term: int = 0) -> Hello:
    """Return the `Hello` that a client sends to the peer, or that an instance of `server` does."""
    return Hello(PROTOCOL_VERSION, peer, "palm", server or "x", term, moves_calls=not server)


def batch_of(
    *sequences: int,
    header: Header = HEADER,
    watermark: int = 0,
    remaining: int | None = None,
    payloads: Sequence[Payload] | None = None,
    statuses: list[int] | None = None,
    attempts: list[int] | None = None,
) -> Batch:
    filled: list[Payload] = []
    filled.extend([b"%d" % sequence for sequence in sequences] if payloads is None else payloads)
    return Batch(header, watermark, list(sequences), filled, remaining, attempts, statuses)


def weight_of(item: int) -> Fraction:
    """Return a part's weight within its message."""
    return Fraction(1, prod(step.parts for step in path_of(item)))


def upper(payload: bytes) -> bytes:
    return b"<" + payload + b">"


class FastPathHarness(Harness):
    """A harness that, if `uses_fast_path` is set, offers each event to the node's fast path first, as a driver does."""

    uses_fast_path = False

    def post(self, *events: Event) -> list[Effect]:
        return [effect for event in events for effect in self._post_one(event)]

    def _post_one(self, event: Event) -> list[Effect]:
        if not (self.uses_fast_path and isinstance(self.node, ClientNode | ServerNode)):
            return super().post(event)
        timer = self.node.deadline or NEVER_NS
        effects = self.node.fast_path.handle(event, self.now)
        if effects is None:
            return super().post(event)
        reach(f"{type(event).__name__} on the fast path")
        timer = min(timer, self.node.fast_path.finish_bookkeeping())
        assert (self.node.deadline or NEVER_NS) >= timer, "the driver would wake up too late"
        self.steps.append(Step(self.now, event, effects))
        return effects


class WelcomingHarness(FastPathHarness):
    """A harness in which the peers in `welcoming` answer a `Hello` at once."""

    welcoming: frozenset[Peer] = frozenset()

    def post(self, *events: Event) -> list[Effect]:
        effects = super().post(*events)
        greeted = [one.peer for one in effects if isinstance(one, SendControl) and isinstance(one.control, Hello)]
        welcomes = [ControlReceived(peer, Welcome(1)) for peer in greeted if peer in self.welcoming]
        return effects + super().post(*welcomes)


class Server(WelcomingHarness):
    """A `ServerNode` of server `one`, with only the client connected."""

    node: ServerNode

    def __init__(self, *, server: str = "one", max_in_flight: int = 1000, linked: bool = True) -> None:
        self.peer = peer_of(server)
        node = ServerNode(peer=self.peer, server=server, functions=("f", "g"), max_in_flight=max_in_flight, now=BEGIN)
        super().__init__(node, now=BEGIN)
        if linked:
            self.greet(CLIENT)

    def greet(self, peer: Peer, *, server: str = "") -> None:
        """Receive a `Hello` from a client, or from an instance of `server`."""
        self.post(ControlReceived(peer, hello_to(self.peer, server=server)))

    def receive(self, *sequences: int, peer: Peer = CLIENT, **more: object) -> None:
        self.post(BatchReceived(peer, batch_of(*sequences, **more)))  # type: ignore[arg-type]

    def finish(self, *only: int) -> None:
        """Finish the invoked messages with these sequence numbers, or all of them if none is given."""
        for step in list(self.steps):
            for effect in step.effects:
                if isinstance(effect, Invoke) and (not only or set(only) & set(effect.batch.sequences)):
                    event = finished(effect, upper, only or None)
                    self.post(event)

    def up(self, server: str, index: int = 0, **more: object) -> Peer:
        self.welcoming |= {peer_of(server, index)}
        self.post(InstanceUp(instance_of(server, index, **more)))
        return peer_of(server, index)

    def expect(self, *servers: str) -> None:
        """Have the client announce a job that continues at these servers, so that the server connects to them."""
        self.post(ControlReceived(CLIENT, Ping(1, onward=servers)))

    def warm_up(self, peer: Peer) -> None:
        """Have this instance of `two` finish a message of another job, which lifts the limit for untried instances."""
        self.receive(0, header=Header(JOB._replace(number=99), BOTH, 0))
        self.finish()
        [send] = self.of(Send)
        assert send.peer == peer
        self.post(ControlReceived(peer, Done(send.batch.header.flow, 1, succeeded=1)))
        self.forget()

    def alive_at(self, seconds: int, *peers: Peer) -> None:
        """Advance time, with a `Pong` from each peer every second."""
        for _ in range(seconds):
            self.advance(1)
            self.post(*(ControlReceived(peer, Pong(latest_ping(self, peer))) for peer in peers))


class Client(WelcomingHarness):
    """A `ClientNode`. Use `up` to add instances and `open` to start a job."""

    node: ClientNode

    def __init__(self) -> None:
        super().__init__(ClientNode(peer=CLIENT, incarnation=7, table_codec=TABLE_CODEC), now=BEGIN)

    def up(self, server: str = "one", index: int = 0, **more: object) -> Peer:
        peer = peer_of(server, index)
        self.welcoming |= {peer}
        self.post(InstanceUp(instance_of(server, index, **more)), InstancesListed(server))
        return peer

    def down(self, server: str = "one", index: int = 0, *, silent: bool = True) -> None:
        """Remove an instance from the registry. With `silent`, it stopped responding first, as a dead one does."""
        for link in self.node.instances():
            if link.instance.peer == peer_of(server, index):
                link.suspected = silent
        self.post(InstanceDown(server, peer_of(server, index)))

    def open(
        self,
        route: str | list[str] = "one.f",
        *,
        number: int = 1,
        window: int = 64,
        window_bytes: int = 1 << 20,
        deadline_s: float | None = None,
        at_most_once: bool = False,
    ) -> None:
        self.post(
            Opened(
                number,
                JobSpec(
                    route=parse_route(route),
                    window=window,
                    window_bytes=window_bytes,
                    deadline=None if deadline_s is None else round(deadline_s * NS),
                    at_most_once=at_most_once,
                ),
            )
        )

    def offer(self, *payloads: bytes, number: int = 1) -> None:
        self.post(Offered(number, list(payloads)))

    def answer(
        self,
        *sequences: int,
        peer: Peer = peer_of("one"),
        number: int = 1,
        statuses: list[int] | None = None,
        payloads: Sequence[Payload] | None = None,
    ) -> None:
        job = self.node.jobs[number]
        header = job.header.at_stage(len(job.route))
        filled = [b"r%d" % sequence for sequence in sequences] if payloads is None else payloads
        self.post(BatchReceived(peer, batch_of(*sequences, header=header, payloads=filled, statuses=statuses)))

    def warm_up(self, peer: Peer = peer_of("one")) -> None:
        """Have this instance finish a message of another job, which lifts the limit for untried instances."""
        self.open(number=99)
        self.offer(b"", number=99)
        assert self.of(Send)[-1].peer == peer
        self.answer(0, peer=peer, number=99)
        self.forget()

    def alive(self, seconds: float, *peers: Peer, in_flight: int = 0) -> None:
        """Advance time, with a `Pong` from each peer every half second."""
        for _ in range(round(seconds * 2)):
            self.advance(0.5)
            self.post(*(ControlReceived(peer, Pong(latest_ping(self, peer), in_flight=in_flight)) for peer in peers))

    def demanded(self, number: int = 1) -> int:
        return sum(effect.count for effect in self.of(Demand) if effect.number == number)

    def ledger(self, number: int = 1) -> Ledger:
        job = self.node.jobs[number]
        ends = job.counts
        return Ledger(job.sent, ends.delivered, ends.failed, ends.expired, ends.dead_lettered, job.in_flight)


def send_heartbeats(server: Server, seconds: int, *, silent: bool = False) -> None:
    """Advance time, with a `Ping` from the client every second."""
    for _ in range(seconds):
        server.advance(1)
        if not silent:
            server.post(ControlReceived(CLIENT, Ping(1)))

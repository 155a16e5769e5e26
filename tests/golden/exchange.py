"""Renders a whole exchange between nodes as readable lines of time, node, event and effects.

There are three nodes, a wire that carries bytes in 1 ms, user code that takes 2 ms, and a registry that answers in 1
ms. Heartbeats are omitted unless they have an effect. The driver is not involved, so batches that it would combine into
one frame appear separately.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import Callable

from palm.core.client.node import ClientNode
from palm.core.effect import (
    Abandon,
    Deliver,
    Demand,
    Dial,
    Effect,
    Ended,
    Invoke,
    Ready,
    Send,
    SendControl,
    WatchServer,
)
from palm.core.event import (
    BatchReceived,
    Consumed,
    ControlReceived,
    Event,
    Finished,
    InstancesListed,
    InstanceUp,
    JobSpec,
    Offered,
    Opened,
    SourceEnded,
    Tick,
)
from palm.core.message import Batch, Control, Payload, Peer, Ping, Pong, Status
from palm.core.route import parse_route
from palm.core.server.node import ServerNode
from palm.testing.harness import Harness, items
from palm.wire.codec import Codec
from palm.wire.control import encode_control
from palm.wire.fold import TABLE_CODEC
from tests.core.nodes import published

MS = 1_000_000
ROUTE = ["one.clean", "two.count"]
CLIENT = Peer("client-000000000")
INSTANCES = {
    server: published(
        server=server, peer=Peer(f"{server}-000000000000"), address=f"sim://{server}:1", functions=(name,), slots=(2,)
    )
    for server, name in (("one", "clean"), ("two", "count"))
}
NAMES: dict[object, str] = {CLIENT: "client", **{instance.peer: server for server, instance in INSTANCES.items()}}
CODE: dict[str, Callable[[bytes], bytes]] = {"clean": bytes.strip, "count": lambda text: b"%d" % len(text)}
SOURCE = [b"  a word ", b"two", b" three"]


class Exchange:
    """A client and two servers that run one job. `loses` is called for each frame of results, in order, and returns
    whether to drop it."""

    def __init__(self, loses: Callable[[int], bool]) -> None:
        self.now = 0
        self.lines: list[str] = []
        self._loses = loses
        self._result_frames = 0
        self._has_offered = False
        self._queue: list[tuple[int, int, Callable[[], None]]] = []
        self._ordinal = 0
        self._codec = Codec()
        self._nodes: dict[Peer, Harness] = {
            CLIENT: Harness(ClientNode(peer=CLIENT, incarnation=1, table_codec=TABLE_CODEC))
        }
        for instance in INSTANCES.values():
            node = ServerNode(peer=instance.peer, server=instance.server, functions=instance.functions)
            self._nodes[instance.peer] = Harness(node)

    def run(self, until: int) -> list[str]:
        route = parse_route(ROUTE)
        opened = Opened(1, JobSpec(route=route, window=4, window_bytes=1_000, deadline=None, at_most_once=False))
        self._post(CLIENT, opened)
        while (at := self._next_at()) <= until:
            self.now = at
            while self._queue and self._queue[0][0] == at:
                heappop(self._queue)[2]()
            for peer, harness in self._nodes.items():
                if harness.node.deadline is not None and harness.node.deadline <= at:
                    self._post(peer, Tick())
        return self.lines

    def _next_at(self) -> int:
        deadlines = [harness.node.deadline for harness in self._nodes.values()]
        return min([at for at in deadlines if at is not None] + [entry[0] for entry in self._queue[:1]])

    def _later(self, delay: int, action: Callable[[], None]) -> None:
        self._ordinal += 1
        heappush(self._queue, (self.now + delay, self._ordinal, action))

    # -- steps and their effects --------------------------------------------------------------------------------------

    def _post(self, at: Peer, event: Event) -> None:
        harness = self._nodes[at]
        harness.now = self.now
        effects = harness.post(event)
        self._add_lines(NAMES[at], describe_event(event), [describe_effect(effect) for effect in effects])
        for effect in effects:
            self._perform(at, effect)

    def _add_lines(self, name: str, event: str | None, effects: list[str | None]) -> None:
        descriptions = [effect for effect in effects if effect is not None]
        if event is None and not descriptions:
            return
        stamp = f"{self.now // MS / 1000:7.3f} s  {name:<6}"
        self.lines.append(f"{stamp} {event or 'timer fired'}")
        self.lines += [f"{'':17} -> {effect}" for effect in descriptions]

    def _perform(self, at: Peer, effect: Effect) -> None:
        match effect:
            case Send(peer, batch):
                for frame in self._codec.encode([batch]):
                    contents = self._codec.decode(frame)
                    assert isinstance(contents, list)
                    self._transmit(at, peer, contents)
            case SendControl(peer, control):
                heard = self._codec.decode((encode_control(control),))
                assert not isinstance(heard, list)
                self._later(MS, lambda: self._post(peer, ControlReceived(at, heard)))
            case WatchServer(server):
                self._later(MS, lambda: self._list(at, server))
            case Invoke():
                self._later(2 * MS, lambda: self._post(at, run(effect)))
            case Demand() if not self._has_offered:
                self._has_offered = True
                self._later(0, lambda: self._post(CLIENT, Offered(1, list(SOURCE))))
                self._later(0, lambda: self._post(CLIENT, SourceEnded(1)))
            case Deliver(_, sequences, payloads, _):
                size = sum(map(len, payloads))
                self._later(0, lambda: self._post(CLIENT, Consumed(1, len(sequences), len(sequences), size)))

    def _list(self, at: Peer, server: str) -> None:
        self._post(at, InstanceUp(INSTANCES[server]))
        self._post(at, InstancesListed(server))

    def _transmit(self, src: Peer, dst: Peer, batches: list[Batch]) -> None:
        for batch in batches:
            if batch.header.is_result:
                self._result_frames += 1
                if self._loses(self._result_frames):
                    self._add_lines("wire", f"loses {describe_batch(batch)} from {NAMES[src]} to {NAMES[dst]}", [])
                    continue
            self._later(MS, lambda batch=batch: self._post(dst, BatchReceived(src, batch)))  # type: ignore[misc] bound early


def run(invoke: Invoke) -> Finished:
    function = CODE[invoke.batch.header.target.function]
    results: list[Payload] = []
    for payload in invoke.batch.payloads:
        assert isinstance(payload, bytes)
        results.append(function(payload))
    return Finished(invoke.invoke_id, invoke.batch.sequences, results, None)


# -- as text ----------------------------------------------------------------------------------------------------------


def describe_batch(batch: Batch) -> str:
    header = batch.header
    to = "results" if header.is_result else str(header.target)
    rows = []
    for item in items(batch):
        status = "" if item.status == Status.OK else f" {Status(item.status).name}"
        attempt = "" if item.attempt == 1 else f" attempt {item.attempt}"
        text = item.payload.decode() if isinstance(item.payload, bytes) else repr(item.payload)
        rows.append(f"#{item.sequence} {text!r}{status}{attempt}")
    return f"{to} [{', '.join(rows)}], watermark {batch.watermark}"


def describe_control(control: Control) -> str | None:
    if isinstance(control, Ping | Pong):
        return None
    return type(control).__name__ + "(" + ", ".join(str(NAMES.get(each, each)) for each in control) + ")"


def describe_event(event: Event) -> str | None:
    match event:
        case BatchReceived(peer, batch):
            return f"received from {NAMES[peer]}: {describe_batch(batch)}"
        case ControlReceived(peer, control):
            contents = describe_control(control)
            return None if contents is None else f"received from {NAMES[peer]}: {contents}"
        case Tick():
            return None
        case InstanceUp(instance):
            return f"instance up: {instance.server}, with {', '.join(instance.functions)}"
        case InstancesListed(server):
            return f"all instances of {server} are listed"
        case Opened():
            return f"job {event.number} opened: {' -> '.join(map(str, event.spec.route))}, window {event.spec.window}"
        case Offered(_, payloads):
            return f"offered {len(payloads)} payloads"
        case SourceEnded():
            return "the input has ended"
        case Consumed(_, outcomes, delivered, size):
            return f"the caller consumed {outcomes} outcomes, {delivered} of them results, {size} bytes"
        case Finished(invoke_id, sequences, _, _):
            return f"user code ended: invocation {invoke_id}, {', '.join(f'#{sequence}' for sequence in sequences)}"
    return type(event).__name__


def describe_effect(effect: Effect) -> str | None:
    match effect:
        case Send(peer, batch):
            return f"send to {NAMES[peer]}: {describe_batch(batch)}"
        case SendControl(peer, control):
            contents = describe_control(control)
            return None if contents is None else f"send to {NAMES[peer]}: {contents}"
        case Dial(peer, address):
            return f"dial {NAMES[peer]} at {address}"
        case WatchServer(server):
            return f"watch the registry for {server}"
        case Invoke(invoke_id, batch, _):
            return f"run {describe_batch(batch)} as invocation {invoke_id}"
        case Demand(_, count):
            return f"read {count} more payloads"
        case Ready():
            return "every server on the route is available"
        case Abandon():
            return "cancel the job's queued messages"
        case Deliver(_, sequences, payloads, _):
            rows = zip(sequences, payloads, strict=True)
            return "deliver " + ", ".join(f"#{sequence} {payload!r}" for sequence, payload in rows)
        case Ended(_, error):
            return "the job has ended" if error is None else f"the job is refused: {error}"
    return type(effect).__name__

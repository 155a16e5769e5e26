"""The driver: brings events from the host to a node, and performs its effects. Written once, for both worlds.

Only here do frames become batches and batches frames, and messages that go to one peer at one moment are put together.
The driver never waits: everything that happens is posted to it.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import chain
from typing import Callable, Iterable, Iterator, Protocol, Sequence

from palm.core.effect import Dial, Effect, HangUp, Send, SendControl
from palm.core.event import BatchReceived, Bounced, ControlReceived, Event, LinkClosed, Malformed, Tick
from palm.core.message import Batch, Control, Frame, Header, Monitoring, Peer, Ping
from palm.core.node import Node
from palm.errors import BadFrame
from palm.ports.host import Host, Timer
from palm.ports.transport import Arrival, Arrived, Gone, Undeliverable
from palm.wire.codec import MAX_ITEMS, Codec
from palm.wire.control import encode_control

REDIAL_INTERVAL_NS = 1_000_000_000
"""How long to wait before a link is opened again that had no free descriptor (ns)."""

TURN_BYTES = 4 * 1024 * 1024
"""What is sent in one turn of the host's loop. To copy that takes a hundredth of a second; a message
may have 256 MiB of results, and heartbeats and the lease must not wait for all of them."""


class Instrument(Protocol):
    """Sees every step of a node, in both worlds. Must not change what it sees."""

    def step(self, now: int, event: Event, effects: list[Effect]) -> None: ...

    def begins(self, header: Header, sequence: int, attempt: int) -> None:
        """User code is about to run for one message. May be called on any thread."""
        ...

    def marks(self, name: str, header: Header | None, sequence: int) -> None:
        """User code has reached a mark, with the present message if there is one. May be called on any thread."""
        ...


class Driver:
    """`perform_own` gets the effects that do not concern links: the owner of the node performs them."""

    def __init__(
        self,
        host: Host,
        node: Node,
        perform_own: Callable[[Effect], None],
        instrument: Instrument | None = None,
    ) -> None:
        self._host = host
        self._node = node
        self._perform_own = perform_own
        self._instrument = instrument
        self._codec = Codec()
        self._inbox: deque[Event] = deque()
        """Events that the node has not handled yet."""
        # What is to go to each peer: batches by header, in order of first use; control words before them.
        self._outbox: dict[Peer, dict[Header, Batch]] = {}
        self._later: dict[Peer, deque[Iterator[Frame]]] = {}
        """What is sent in later turns, as this one had sent enough: nothing for that peer goes before it."""
        self._left = TURN_BYTES
        """What may still be sent in this turn."""
        self._said: tuple[Control | None, Frame] = (None, (b"",))
        """The last control message, and its frame."""
        self._stepping = False
        """The node is handling events. New ones wait in the inbox, and are handled before the step ends."""
        self._scheduled = False
        """The host will call for a step."""
        self._timer: Timer | None = None
        self._timer_at = 0
        """When the timer rings, if there is one: never after the node's deadline."""
        self._closed = False
        """Nothing more is handled or sent."""
        self._undialed: dict[Peer, Dial] = {}
        """Links that had no free descriptor, and are tried again."""
        self.may_send: Callable[[Peer, Header | Control], bool] | None = None
        """Decides whether a peer may say that; None: every peer may say anything."""
        self.on_gone: Callable[[Peer, bool], None] = lambda peer, was_up: None
        """Called with each peer whose host refuses connections, and whether it was linked a moment ago."""
        self.on_monitoring: Callable[[Peer, bytes], None] = lambda peer, body: None
        """Called with the sender and body of each `Monitoring` message."""

    def start(self) -> None:
        self._host.transport.start(self._arrive)

    def close(self) -> None:
        """Give the node no more events, and the transport all that waits to be sent."""
        self._closed = True
        for peer, waiting in self._later.items():
            for frame in chain.from_iterable(waiting):
                self._host.transport.send(peer, frame)
        self._later.clear()
        if self._timer is not None:
            self._timer.cancel()

    @property
    def is_open(self) -> bool:
        return not self._closed

    def post(self, event: Event) -> None:
        """Give the node an event, soon. Call it on the host's thread."""
        self._inbox.append(event)
        if not self._stepping and not self._scheduled and not self._closed:
            self._scheduled = True
            self._host.call_soon(self._scheduled_step)

    def post_now(self, *events: Event) -> None:
        """Give the node these events before this returns. For calls from the host, not from within an effect. All
        messages to one peer that follow from them go in one frame."""
        self._inbox += events
        if not self._stepping:
            self._step()

    # -- in -----------------------------------------------------------------------------------------------------------

    def _arrive(self, arrivals: list[Arrival]) -> None:
        inbox = self._inbox
        for arrival in arrivals:
            peer = arrival.peer
            if isinstance(arrival, Arrived):
                for frame in arrival.frames:
                    self._decode(peer, frame)
                    if len(frame) == 2 and not self._stepping:
                        # Nothing is gathered with a large payload: what comes of it goes while the next is read.
                        self._step()
            elif isinstance(arrival, Gone):
                self.on_gone(arrival.peer, arrival.was_up)
            else:
                inbox.extend(self._bounced(arrival))
        if not self._stepping:
            self._step()

    def _decode(self, peer: Peer, frame: Frame) -> None:
        try:
            said = self._codec.decode(frame)
        except BadFrame:
            self._inbox.append(Malformed(peer))
            return
        if self.may_send is not None:
            words = [batch.header for batch in said] if isinstance(said, list) else [said]
            if not all(self.may_send(peer, word) for word in words):
                self._inbox.append(Malformed(peer))
                return
        if isinstance(said, list):
            for batch in said:
                self._inbox.append(BatchReceived(peer, batch))
        elif isinstance(said, Monitoring):
            self.on_monitoring(peer, said.body)
        else:
            self._inbox.append(ControlReceived(peer, said))

    def _bounced(self, given_back: Undeliverable) -> list[Event]:
        events: list[Event] = []
        for frame in given_back.frames:
            said = self._codec.decode(frame)
            if isinstance(said, list):
                events += [Bounced(given_back.peer, batch, given_back.reason) for batch in said]
            elif given_back.reason == "unknown":
                events.append(LinkClosed(given_back.peer))
        return events

    # -- a step -------------------------------------------------------------------------------------------------------

    def _scheduled_step(self) -> None:
        self._scheduled = False
        if not self._stepping:
            self._step()

    def _timer_fired(self) -> None:
        self._timer = None
        self._inbox.append(Tick())
        if not self._stepping:
            self._step()

    def _step(self) -> None:
        self._stepping = True
        self._left = TURN_BYTES
        inbox, node, now = self._inbox, self._node, self._host.now()
        try:
            while inbox and not self._closed:
                event = inbox.popleft()
                effects = node.handle(event, now)
                if self._instrument is not None:
                    self._instrument.step(now, event, effects)
                for effect in effects:
                    self._perform(effect)
            self._flush()
        finally:
            self._stepping = False  # a user's signal handler may raise anywhere, when a caller runs the loop
        self._arm(now)

    def _arm(self, now: int) -> None:
        deadline = self._node.deadline
        if deadline is None or self._closed:
            return
        if self._timer is not None:
            # A timer that comes too early is cheap; moving it with each message is not.
            if self._timer_at <= deadline:
                return
            self._timer.cancel()
        self._timer_at = max(deadline, now)
        self._timer = self._host.call_at(self._timer_at, self._timer_fired)

    # -- out ----------------------------------------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Send):
            self._send(effect.peer, effect.batch)
        elif isinstance(effect, SendControl):
            if isinstance(effect.control, Ping) and effect.peer in self._outbox:
                self._flush_peer(effect.peer)  # its answer says that this has arrived
            self._transmit(effect.peer, (self._frame_of(effect.control),))
        elif isinstance(effect, Dial):
            self._dial(effect)
        elif isinstance(effect, HangUp):
            self._outbox.pop(effect.peer, None)
            self._later.pop(effect.peer, None)
            self._undialed.pop(effect.peer, None)
            self._host.transport.disconnect(effect.peer)
        else:
            self._perform_own(effect)

    def _dial(self, effect: Dial) -> None:
        """Open a link. If the process has no free descriptor, try again later: that is no reason to end."""
        try:
            self._host.transport.connect(effect.peer, effect.address)
        except OSError:
            self._undialed[effect.peer] = effect
            self._host.call_at(self._host.now() + REDIAL_INTERVAL_NS, partial(self._redial, effect))

    def _redial(self, effect: Dial) -> None:
        if self._undialed.get(effect.peer) is effect and not self._closed:
            del self._undialed[effect.peer]
            self._dial(effect)

    def _frame_of(self, control: Control) -> Frame:
        """The frame of a control message. A heartbeat sends the same one to all links."""
        said, frame = self._said
        if control is not said:
            frame = (encode_control(control),)
            self._said = control, frame
        return frame

    def _send(self, peer: Peer, batch: Batch) -> None:
        waiting = self._outbox.get(peer)
        if waiting is None:
            waiting = self._outbox[peer] = {}
        first = waiting.get(batch.header)
        if first is None:
            waiting[batch.header] = batch
        elif first.remaining != batch.remaining or first.deaths != batch.deaths or first.tries or batch.tries:
            # One run has one deadline, and the same deaths behind it: what is before it goes first.
            self._flush_peer(peer)
            self._outbox[peer] = {batch.header: batch}
        else:
            _append(first, batch)
            batch = first
        if len(batch) >= MAX_ITEMS:
            # A frame is full: the far side can work on it while we go on.
            self._flush_peer(peer)

    def _flush(self) -> None:
        while self._outbox:
            self._flush_peer(next(iter(self._outbox)))

    def _flush_peer(self, peer: Peer) -> None:
        self._transmit(peer, self._codec.encode(self._outbox.pop(peer).values()))

    def _transmit(self, peer: Peer, frames: Iterable[Frame]) -> None:
        """Send these, after all that waits for that peer. What is too much for this turn goes on in the next."""
        waiting, rest = self._later.get(peer), iter(frames)
        if waiting is not None:
            waiting.append(rest)
        elif not self._send_all(peer, rest):
            if not self._later:
                self._host.call_soon(self._go_on)
            self._later[peer] = deque([rest])

    def _send_all(self, peer: Peer, frames: Iterator[Frame]) -> bool:
        """False where this turn has sent enough before their end."""
        send = self._host.transport.send
        for frame in frames:
            send(peer, frame)
            self._left -= len(frame[-1])
            if self._left <= 0:
                return False
        return True

    def _go_on(self) -> None:
        """Another turn: send more of what waits, to who has waited longest."""
        self._left = TURN_BYTES
        while self._later and self._left > 0:
            peer = next(iter(self._later))
            waiting = self._later.pop(peer)
            while waiting and self._send_all(peer, waiting[0]):
                waiting.popleft()
            if waiting:
                self._later[peer] = waiting
        if self._later:
            self._host.call_soon(self._go_on)


def _append(first: Batch, more: Batch) -> None:
    """Append `more` to `first`. Columns that only one of them has are filled in."""
    if first.attempts is not None or more.attempts is not None:
        first.attempts = (first.attempts or [1] * len(first)) + (more.attempts or [1] * len(more))
    if first.statuses is not None or more.statuses is not None:
        first.statuses = (first.statuses or [0] * len(first)) + (more.statuses or [0] * len(more))
    first.watermark = max(first.watermark, more.watermark)
    first.sequences = _joined(first.sequences, more.sequences)
    first.payloads += more.payloads


def _joined(first: Sequence[int], more: Sequence[int]) -> Sequence[int]:
    if isinstance(first, range) and isinstance(more, range) and first.stop == more.start:
        return range(first.start, more.stop)
    joined: list[int] = first if isinstance(first, list) else list(first)
    joined.extend(more)
    return joined

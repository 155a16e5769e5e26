"""A harness for unit-testing one of PALM's protocol state machines ("nodes") without I/O.

A test feeds events to the state machine, advances its clock, and inspects the effects that it returns. An effect is a
request for I/O, such as sending a message, and the harness records it without performing it. To connect two state
machines, pass the messages sent by one harness as events to the other.
"""

from __future__ import annotations

from typing import NamedTuple, TypeVar

from palm.core.effect import Deliver, Effect, Invoke, Send, SendControl
from palm.core.event import Event, Tick
from palm.core.message import Batch, Control, Payload, Peer, Status
from palm.core.node import Node

NS = 1_000_000_000
_MAX_TICKS_WITHOUT_PROGRESS = 1_000

_Kind = TypeVar("_Kind")


class Step(NamedTuple):
    """A record of one event that the state machine handled. The record holds the event, the time of the event, and the
    I/O requests (effects) that the state machine returned.
    """

    now: int
    event: Event
    effects: list[Effect]


class Item(NamedTuple):
    """One message of a batch."""

    sequence: int
    payload: Payload = b""
    status: int = Status.OK
    attempt: int = 1


class Harness:
    """Lets a test drive one of PALM's internal protocol state machines event by event, without I/O.

    To test your own servers, use `simulate` instead of this class.

    The attribute `steps` records every event handled and the I/O requests (effects) that it produced. Query methods
    such as `sent` report only the I/O requests made since the last call to `forget`.

    Args:
        node: The state machine to drive.
        now: The initial time in nanoseconds.
    """

    def __init__(self, node: Node, *, now: int = 0) -> None:
        self.node = node
        self.now = now
        self.steps: list[Step] = []
        self._first_step = 0

    def post(self, *events: Event) -> list[Effect]:
        """Pass events to the state machine, one after another.

        Args:
            *events: The events to handle.

        Returns:
            The I/O requests (effects) that the state machine returned.
        """
        effects: list[Effect] = []
        for event in events:
            self.steps.append(Step(self.now, event, self.node.handle(event, self.now)))
            effects += self.steps[-1].effects
        return effects

    def advance(self, seconds: float = 0.0, *, ns: int = 0) -> list[Effect]:
        """Move the clock forward, passing the state machine a `Tick` event at each of its deadlines.

        Args:
            seconds: The time to add, in seconds.
            ns: Additional time, in nanoseconds.

        Returns:
            The I/O requests (effects) that the state machine returned for the `Tick` events.
        """
        end = self.now + round(seconds * NS) + ns
        effects: list[Effect] = []
        ticks_without_progress = 0
        while (deadline := self.node.deadline) is not None and deadline <= end:
            ticks_without_progress = ticks_without_progress + 1 if deadline <= self.now else 0
            assert ticks_without_progress < _MAX_TICKS_WITHOUT_PROGRESS, (
                f"the node's deadline stays at {deadline}, no matter how many ticks it gets"
            )
            self.now = max(self.now, deadline)
            effects += self.post(Tick())
        self.now = end
        return effects

    def oversleep(self, seconds: float) -> list[Effect]:
        """Simulate a frozen process: move the clock forward without delivering any events, and then deliver a single
        timer event (`Tick`).

        Args:
            seconds: The time to add.

        Returns:
            The I/O requests (effects) that the state machine returned for the `Tick` event.
        """
        self.now += round(seconds * NS)
        return self.post(Tick())

    # -- the effects since the last `forget` --------------------------------------------------------------------------

    def forget(self) -> None:
        """Clear the I/O requests (effects) collected so far. Afterwards, query methods such as `effects` and `sent`
        report only the requests made after this call.
        """
        self._first_step = len(self.steps)

    @property
    def effects(self) -> list[Effect]:
        """The I/O requests (effects) that the state machine has returned since the last `forget`, in order."""
        return [effect for step in self.steps[self._first_step :] for effect in step.effects]

    def of(self, kind: type[_Kind]) -> list[_Kind]:
        """List the state machine's I/O requests (effects) of one type.

        Args:
            kind: The effect class.

        Returns:
            The matching effects, in order.
        """
        return [effect for effect in self.effects if isinstance(effect, kind)]

    def sent_to(self, peer: Peer) -> list[Item]:
        """List the messages that the state machine sent to one peer.

        Args:
            peer: The recipient.

        Returns:
            One item per message, in order.
        """
        return [item for send in self.of(Send) if send.peer == peer for item in items(send.batch)]

    def sent(self) -> list[Item]:
        """List the messages that the state machine sent to any peer.

        Returns:
            One item per message, in order.
        """
        return [item for send in self.of(Send) for item in items(send.batch)]

    def controls_sent_to(self, peer: Peer) -> list[Control]:
        """List the control messages that the state machine sent to one peer.

        Args:
            peer: The recipient.

        Returns:
            The control messages, in order.
        """
        return [effect.control for effect in self.of(SendControl) if effect.peer == peer]

    def invoked(self) -> list[int]:
        """List the messages for which the state machine requested a call of user code.

        Returns:
            Their sequence numbers, in order.
        """
        return [sequence for invoke in self.of(Invoke) for sequence in invoke.batch.sequences]

    def delivered(self) -> list[Item]:
        """List the results and failures that a client's state machine delivered to its caller.

        Returns:
            One item per outcome, in order.
        """
        return [
            Item(sequence, payload, status)
            for effect in self.of(Deliver)
            for sequence, payload, status in zip(
                effect.sequences,
                effect.payloads,
                effect.statuses or [Status.OK] * len(effect.sequences),
                strict=True,
            )
        ]


def items(batch: Batch) -> list[Item]:
    """Split a batch, which stores its messages as parallel arrays, into one `Item` per message."""
    count = len(batch)
    return [
        Item(*row)
        for row in zip(
            batch.sequences,
            batch.payloads,
            batch.statuses or [Status.OK] * count,
            batch.attempts or [1] * count,
            strict=True,
        )
    ]

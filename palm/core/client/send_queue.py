"""The queues in which a job's messages wait to be sent or resent."""

from __future__ import annotations

from bisect import insort
from collections import deque
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from typing import Callable, Container, Sequence

from palm.core.delivery.quarantine import Quarantine
from palm.core.message import Peer
from palm.core.peers.link import Link
from palm.core.scheduling.send_window import REJECTION_BACKOFF


@dataclass(slots=True)
class Waiting:
    """A group of messages that are waiting to be sent. `previous_link` is the instance to which the messages were last
    sent, if any. The messages are resent to the same instance if that instance is still alive.
    """

    sequences: Sequence[int]
    attempt: int = 1
    expires: int | None = None
    previous_link: Link | None = None
    pinned: bool = False
    """True if the messages may be resent only to the instance that last received them. This restriction applies to
    at-most-once messages that have already run on that instance.
    """
    avoid: Peer | None = None
    """The instance on which the function raised an exception for these messages. If possible, the messages are retried
    on a different instance from the one on which they failed.
    """
    is_move: bool = False
    """True for a call that has only left an instance's queue, so that sending it does not count as a redelivery."""


class SendQueue:
    """The queues of a job's messages that are waiting to be sent or resent. `LoadBalancer` takes messages from these
    queues and sends them.
    """

    def __init__(self) -> None:
        self.waiting: deque[Waiting] = deque()
        """The messages to send as soon as an instance has room. Some of the queued messages may have ended since they
        were queued.
        """
        self.suspects: deque[Waiting] = deque()
        """Suspected poison messages, in order of sequence number. Each was held by an instance of the route's first
        stage when that instance died.
        """
        self.quarantine: Quarantine[Waiting] = Quarantine()
        """Messages that were lost because a server instance at a later stage of the route died while holding them."""
        self.delayed: list[tuple[int, int, Waiting]] = []
        """A heap of the messages that are waiting for a backoff delay to pass."""
        self._tie_breakers = count()
        self.connecting: list[Waiting] = []
        """Messages that wait for a connection to the instance that their key prefers, without holding up others."""
        self.refusals = 0
        """The number of times that later stages of the route have rejected the job's messages. The count is reset
        whenever a message of the job ends.
        """
        self._refused_until = 0

    @property
    def is_empty(self) -> bool:
        return not (self.waiting or self.suspects or self.delayed or self.quarantine or self.connecting)

    def requeue(self, group: Waiting) -> None:
        """Queue messages to be sent again, ahead of newer messages that are waiting."""
        if group.sequences:
            insort(self.waiting, group, key=_first_sequence)

    def delay(self, group: Waiting, until: int) -> None:
        """Queue messages to be sent again at the time `until`."""
        heappush(self.delayed, (until, next(self._tie_breakers), group))

    def release_delayed(self, now: int) -> None:
        """Move the messages whose backoff delay has passed, or whose connection may be open, to the normal queue."""
        while self.connecting:
            self.requeue(self.connecting.pop())
        while self.delayed and self.delayed[0][0] <= now:
            self.requeue(heappop(self.delayed)[2])

    def add_suspect(self, sequence: int, attempt: int, expires: int | None) -> None:
        """Queue a message that may have crashed an instance. Suspected poison messages are sent individually, in the
        order of their sequence numbers.
        """
        insort(self.suspects, Waiting([sequence], attempt, expires), key=_first_sequence)

    def back_off(self, now: int) -> int:
        """Return the time at which to resend messages that a later stage has just rejected."""
        if now >= self._refused_until:  # one overload causes many rejections
            self.refusals += 1
            self._refused_until = now + REJECTION_BACKOFF.delay_ns(self.refusals)
        return self._refused_until

    def reset_backoff(self) -> None:
        self.refusals = 0

    def release_cleared(self, is_suspect: Callable[[int], bool], has_deaths: Container[int]) -> None:
        """Move messages to the normal send queue once they are no longer suspected of causing a crash. From the normal
        queue, the messages can be sent in batches again.
        """
        cleared = [group for group in self.suspects if not is_suspect(group.sequences[0])]
        if cleared:
            self.suspects = deque(group for group in self.suspects if is_suspect(group.sequences[0]))
        together: dict[tuple[int, int | None], list[int]] = {}
        for group in cleared + self.quarantine.release(has_deaths):
            together.setdefault((group.attempt, group.expires), []).extend(group.sequences)
        for key, sequences in together.items():
            self.requeue(Waiting(sequences, *key))


def _first_sequence(group: Waiting) -> int:
    return group.sequences[0]

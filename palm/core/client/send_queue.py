"""The queues in which a job's messages wait to be sent or resent."""

from __future__ import annotations

from bisect import insort
from collections import deque
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import Callable, Container, Sequence

from palm.core.delivery.quarantine import Quarantine
from palm.core.message import Peer
from palm.core.peers.links import Link
from palm.core.scheduling.send_window import REFUSAL_PAUSE


@dataclass(slots=True)
class Waiting:
    """Messages waiting to be sent. `before` is the instance that had them last, which gets them again if it is
    alive.
    """

    sequences: Sequence[int]
    attempt: int = 1
    expires: int | None = None
    before: Link | None = None
    pinned: bool = False
    """True if the messages may go only to `before`, because they are at-most-once and have already run there."""
    avoid: Peer | None = None
    """The instance on which the function raised for these messages. The retry goes to another one if possible."""


class SendQueue:
    """The unfinished messages of a job that are not at any instance. `LoadBalancer` empties these queues."""

    def __init__(self) -> None:
        self.waiting: deque[Waiting] = deque()
        """Messages to send as soon as an instance has room. Some may have ended while they waited."""
        self.suspects: deque[Waiting] = deque()
        """Messages that an instance of the first stage held when it died, in sequence order."""
        self.quarantine: Quarantine[Waiting] = Quarantine()
        """Messages that an instance of a later stage held when it died."""
        self.delayed: list[tuple[int, int, Waiting]] = []
        """A heap of the messages that are waiting for a backoff."""
        self._delays = 0
        self.refusals = 0
        """The number of rejections by later stages since a message last ended."""
        self._refused_until = 0

    @property
    def is_empty(self) -> bool:
        return not (self.waiting or self.suspects or self.delayed or self.quarantine)

    def requeue(self, group: Waiting) -> None:
        """Queue messages to be sent again, ahead of newer messages that are waiting."""
        if group.sequences:
            insort(self.waiting, group, key=_first_sequence)

    def delay(self, group: Waiting, until: int) -> None:
        """Queue messages to be sent again at the time `until`."""
        self._delays += 1
        heappush(self.delayed, (until, self._delays, group))

    def wake(self, now: int) -> None:
        """Move the messages whose delay is over to `waiting`."""
        while self.delayed and self.delayed[0][0] <= now:
            self.requeue(heappop(self.delayed)[2])

    def suspect(self, sequence: int, attempt: int, expires: int | None) -> None:
        """Queue a message that may have crashed an instance. Such messages are sent one per frame, in sequence
        order.
        """
        insort(self.suspects, Waiting([sequence], attempt, expires), key=_first_sequence)

    def back_off(self, now: int) -> int:
        """Return when to resend messages that a later stage has just rejected."""
        if now >= self._refused_until:  # one overload causes many rejections
            self.refusals += 1
            self._refused_until = now + REFUSAL_PAUSE.delay_ns(self.refusals)
        return self._refused_until

    def reset_backoff(self) -> None:
        self.refusals = 0

    def release_cleared(self, is_suspect: Callable[[int], bool], has_deaths: Container[int]) -> None:
        """Move the messages that are no longer suspected of a crash to `waiting`, to be sent together."""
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

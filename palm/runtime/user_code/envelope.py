"""What a function may know of its message in addition to the payload: `self.message`.

Each invocation is noted in a context variable, so every thread, coroutine and parked stack of the simulator sees its
own. Values are computed when they are asked for.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Protocol

from palm.core.delivery.parts import path_of
from palm.core.message import Batch, Status


class Cancellable(Protocol):
    """An invocation, as its function sees it."""

    def is_cancelled(self, index: int) -> bool: ...


@dataclass(slots=True)
class Work:
    """What runs in one thread, task or stack: a batch, its time limit, and the index of the present message. Where the
    messages of a batch run one after another, they share one Work, and only `index` changes."""

    batch: Batch
    expires: int | None
    now: Callable[[], int]
    index: int = 0
    awaits: bool = False
    """It runs in a coroutine, and must not block."""
    tries: int = 1
    together: Sequence[Work] = ()
    """All messages of the batch; empty where there is no batch."""
    invocation: Cancellable | None = None
    """None in a reduction, where a function has no message of its own."""
    entered: int = 0
    """When the function was first called with this work (ns), or 0."""

    def status_if_unwanted(self) -> Status | None:
        """Return the status with which to abandon the running message, or None if its result is still wanted."""
        if self.invocation is not None and self.invocation.is_cancelled(self.index):
            # A client that was only cut off sends a cancelled message again, which at_most_once forbids.
            return Status.UNKNOWN_FATE if self.batch.header.at_most_once else Status.CANCELLED
        return Status.EXPIRED if self.expires is not None and self.now() >= self.expires else None


CURRENT: ContextVar[Work | None] = ContextVar("palm.message", default=None)
"""The present work."""


class Envelope:
    """The message that a function works on. Read it in the function itself: other threads see none."""

    __slots__ = ("_work", "_index")

    def __init__(self, work: Work, index: int) -> None:
        self._work = work
        self._index = index

    @property
    def client(self) -> str:
        """The peer id of the client. A client has a new one after each start."""
        return self._work.batch.header.job.client

    @property
    def job(self) -> int:
        """The number of the job, counted by the client."""
        return self._work.batch.header.job.number

    @property
    def sequence(self) -> int:
        """Its place in the job, counted from 0."""
        return int(self._work.batch.sequences[self._index])

    @property
    def part(self) -> tuple[int, ...]:
        """Which part of the message it is: its number at each split so far. Empty for a whole message."""
        return tuple(step.place for step in path_of(self._work.batch.sequences[self._index]))

    @property
    def stage(self) -> int:
        """The index of this stage on the route, in the order written."""
        return self._work.batch.header.stage

    @property
    def attempt(self) -> int:
        """How often the client has sent the message to the first stage. Later stages see 1."""
        attempts = self._work.batch.attempts
        return 1 if attempts is None else attempts[self._index]

    @property
    def tries(self) -> int:
        """How often the function has run for it at this instance, with this time: see `@palm.function(retries=...)`."""
        return self._work.tries

    @property
    def deadline_s(self) -> float | None:
        """The seconds left until its deadline, 0.0 after that; None if it has none."""
        expires = self._work.expires
        return None if expires is None else max(0, expires - self._work.now()) / 1e9

    @property
    def cancelled(self) -> bool:
        """Whether nobody waits for the result any more: the job was cancelled, its client has gone, or the time of
        message or function is up. A long function looks here now and then, and returns."""
        work = self._work
        is_unwanted = work.invocation is not None and work.invocation.is_cancelled(self._index)
        return is_unwanted or self.deadline_s == 0

    @property
    def session(self) -> str:
        """The session of the job; "" if it has none."""
        return self._work.batch.header.session

    @property
    def trace(self) -> bytes:
        """The trace id, 16 bytes; empty if the job has none."""
        return self._work.batch.header.trace


def current() -> Envelope:
    """The present message. Raises LookupError outside of a function."""
    at_hand = CURRENT.get()
    if at_hand is None:
        raise LookupError("there is no message here: `self.message` is for handlers, while they work on one")
    return Envelope(at_hand, at_hand.index)


def all_current() -> list[Envelope]:
    """The messages of the present batch, in order. For a function without batches, its one message."""
    at_hand = CURRENT.get()
    if at_hand is None or not at_hand.together:
        return [current()]
    return [Envelope(work, work.index) for work in at_hand.together]

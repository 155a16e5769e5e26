"""`self.message`: the metadata of the message that a function is handling.

The current message is held in a context variable, so each thread and coroutine, real or simulated, sees its own. Values
are computed on access.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Protocol

from palm.core.delivery.parts import path_of
from palm.core.message import Batch, Status
from palm.wire.metadata import metadata_of


class Cancellable(Protocol):
    """The part of `Invocation` that a running function uses to check for cancellation."""

    def is_cancelled(self, index: int) -> bool: ...


@dataclass(slots=True)
class Work:
    """The messages that one thread or task is handling: a batch, its deadline, and the index of the current message.

    Messages that run one after another share one `Work`, and only `index` changes.
    """

    batch: Batch
    expires: int | None
    now: Callable[[], int]
    index: int = 0
    awaits: bool = False
    """Whether the function is a coroutine, and so must not block."""
    tries: int = 1
    together: Sequence[Work] = ()
    """The work of every message in a batch call. Empty if the function does not take batches."""
    invocation: Cancellable | None = None
    """The invocation, or None in a reduction, whose calls do not belong to a single message."""
    entered: int = 0
    """When the function was first called with this work (ns), or 0."""
    increments: tuple[int, dict[str, int]] | None = None
    """The index of the last message that incremented keys in the store, and how often it did so for each key."""
    event_id: str = ""
    """The id of the current event, while a stateful server handles a message that has many."""

    def status_if_unwanted(self) -> Status | None:
        """Return the status with which to abandon the running message, or None if its result is still needed."""
        if self.invocation is not None and self.invocation.is_cancelled(self.index):
            # A client that was only cut off sends a cancelled message again, which at_most_once forbids.
            return Status.UNKNOWN_FATE if self.batch.header.at_most_once else Status.CANCELLED
        return Status.EXPIRED if self.expires is not None and self.now() >= self.expires else None


CURRENT: ContextVar[Work | None] = ContextVar("palm.message", default=None)
"""The work that the current thread or task is running."""


class Envelope:
    """Metadata of the message that a function is handling.

    Get it from `self.message` inside the function. Threads that the function starts do not have a current message.
    """

    __slots__ = ("_work", "_index")

    def __init__(self, work: Work, index: int) -> None:
        self._work = work
        self._index = index

    @property
    def id(self) -> str:
        """An id that is the same each time the message is delivered, for use as an idempotency key.

        A message of a named job or a task has the id of its source record or task, which also survives a restart of
        the client. Any other id is made of `client`, `job` and `sequence`. A part of a split message has the message's
        id followed by its `part` numbers, as in `"order-7#2.0"`.
        """
        if self._work.event_id:
            return self._work.event_id
        sequence, part = self.sequence, self.part
        whole = metadata_of(self._work.batch, self._index).id_of(sequence) or f"{self.client}/{self.job}/{sequence}"
        return f"{whole}#{'.'.join(map(str, part))}" if part else whole

    @property
    def headers(self) -> dict[str, str]:
        """A copy of the headers that the message was sent with. Names are case-sensitive."""
        return dict(metadata_of(self._work.batch, self._index).headers)

    @property
    def caller(self) -> str:
        """The name of the client that sent the message, or the name of the calling server for a nested call."""
        return self._work.batch.header.caller

    @property
    def client(self) -> str:
        """The client's peer id, which changes each time the client starts."""
        return self._work.batch.header.job.client

    @property
    def job(self) -> int:
        """The job's number, which is unique per client."""
        return self._work.batch.header.job.number

    @property
    def sequence(self) -> int:
        """The message's index in its job, starting at 0."""
        return int(self._work.batch.sequences[self._index])

    @property
    def part(self) -> tuple[int, ...]:
        """The message's part number at each split so far. Empty for a whole message."""
        return tuple(step.place for step in path_of(self._work.batch.sequences[self._index]))

    @property
    def stage(self) -> int:
        """The index of this stage on the route, in the order written."""
        return self._work.batch.header.stage

    @property
    def attempt(self) -> int:
        """How many times the client has sent the message to the first stage. Later stages always see 1."""
        attempts = self._work.batch.attempts
        return 1 if attempts is None else attempts[self._index]

    @property
    def tries(self) -> int:
        """How many times the function has run for this message, including now. See `@palm.function(retries=...)`."""
        return self._work.tries

    @property
    def deadline_s(self) -> float | None:
        """The seconds left until the message's deadline, 0.0 once it has passed, or None if there is no deadline."""
        expires = self._work.expires
        return None if expires is None else max(0, expires - self._work.now()) / 1e9

    @property
    def cancelled(self) -> bool:
        """Whether the result is no longer needed.

        That is the case if the job was cancelled, its client has gone, or the deadline or the function's timeout has
        passed. A long-running function should poll this and return early.
        """
        work = self._work
        is_unwanted = work.invocation is not None and work.invocation.is_cancelled(self._index)
        return is_unwanted or self.deadline_s == 0

    @property
    def session(self) -> str:
        """The job's session, or "" if it has none."""
        return self._work.batch.header.session

    @property
    def trace(self) -> bytes:
        """The 16-byte trace id of the call or job, or empty if it has none."""
        return metadata_of(self._work.batch, self._index).trace


def current() -> Envelope:
    """Return the current message. Raises LookupError outside a function."""
    at_hand = CURRENT.get()
    if at_hand is None:
        raise LookupError("there is no message here: `self.message` is only available while a function is handling one")
    return Envelope(at_hand, at_hand.index)


def all_current() -> list[Envelope]:
    """Return the messages of the current batch in order, or the single message of a function without batches."""
    at_hand = CURRENT.get()
    if at_hand is None or not at_hand.together:
        return [current()]
    return [Envelope(work, work.index) for work in at_hand.together]

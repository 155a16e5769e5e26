"""The instance's record of the calls that it has sent to a worker process in one Work message."""

from __future__ import annotations

import time
from collections.abc import Sequence

from palm.core.message import Batch
from palm.errors import BadFrame
from palm.ports.child import ChildMessages
from palm.runtime.user_code.envelope import Work


class GivenWork:
    """The messages of one Work, so that requests from the worker can be made on behalf of the right message."""

    def __init__(self, number: int, function: str, messages: Sequence[ChildMessages], *, is_batch: bool) -> None:
        self.number = number
        self.function = function
        self.messages = messages
        self.was_cancelled = False
        self._is_batch = is_batch
        self._given_at = time.monotonic_ns()
        self._contexts: dict[int, Work] = {}

    def is_cancelled(self, index: int) -> bool:
        """Implements `palm.runtime.user_code.envelope.Cancellable`."""
        return self.was_cancelled

    def context(self, position: int) -> Work:
        """Return what `self.message` would be based on in a Python function. Raises BadFrame for an unknown position.

        The same object is returned each time, because it counts the message's increments.
        """
        if position not in self._contexts:
            self._contexts[position] = self._new_context(position)
        return self._contexts[position]

    def find(self, job: str, sequence: int) -> Work | None:
        """Return the context of a message by its job, written as "client/number", and its sequence number."""
        first = 0
        for one in self.messages:
            if sequence in one.sequences and f"{one.header.job.client}/{one.header.job.number}" == job:
                return self.context(first + one.sequences.index(sequence))
            first += len(one.sequences)
        return None

    def _new_context(self, index: int) -> Work:
        for one in self.messages:
            if index < len(one.sequences):
                batch = Batch(one.header, one.watermark, one.sequences, one.payloads, one.left, one.attempts)
                batch.metadata = one.metadata
                expires = None if one.left is None else self._given_at + one.left
                work = Work(batch, expires, time.monotonic_ns, index, tries=one.tries, invocation=self)
                if self._is_batch:  # only tells the store that a second run may get other messages
                    work.together = [Work(batch, expires, time.monotonic_ns, index)]
                return work
            index -= len(one.sequences)
        raise BadFrame("it referred to a message that it was not given")

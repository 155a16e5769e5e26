"""A server instance's record of the calls that it has sent to a worker process in one `Work` protocol message."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from itertools import accumulate

from palm.errors import BadFrame
from palm.ports.child import ChildMessages, Notice
from palm.runtime.user_code.envelope import Work, batch_work


class SubmittedWork:
    """The messages that were sent to a worker process together. Keeping the messages lets each request from the worker
    be attributed to the message that the worker was handling."""

    def __init__(
        self, number: int, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None
    ) -> None:
        """Record the messages. For a batch function, `sizes` is the number of messages in each call."""
        self.number = number
        self.function = function
        self.messages = messages
        self.notice = Notice.NONE
        self.has_seen_request = False
        """Whether a nested call has failed because of a request to stop."""
        self.is_cleaning_up = False
        self.on_cleanup: Callable[[], None] = lambda: None
        self._sizes = sizes or ()
        self._submitted_at = time.monotonic_ns()
        self._contexts: dict[int, Work] = {}

    @property
    def includes_request(self) -> bool:
        """Whether the notice comes with a request to stop, so that the outcome shows if the function has seen it."""
        if self.notice >= Notice.CANCEL:
            return any(group.batch.header.is_claimed_task for group in self.messages)
        return self.notice == Notice.REQUEST

    def is_cancelled(self, index: int) -> bool:
        """Implements `palm.runtime.user_code.envelope.Cancellable`, as the next three methods do."""
        return self.notice >= Notice.CANCEL

    def is_requested(self, index: int) -> bool:
        return self.notice == Notice.REQUEST

    def mark_seen(self, index: int) -> None:
        self.has_seen_request |= self.includes_request

    def postpone_kill(self, index: int) -> bool:
        self.is_cleaning_up = True
        self.on_cleanup()
        return True

    def report_progress(self, fence: bytes, stage: int, value: bytes) -> None:
        raise AssertionError("the function runs in the worker process, which sends its own Progress")

    def report_converted(self, result: object) -> None:
        raise AssertionError("the worker process encodes its own results")

    def context(self, position: int) -> Work:
        """Return the context (the value for the `CURRENT` context variable) of the message at this position.

        Repeated calls return the same context object. The context counts how often user code has incremented keys in
        the key-value store while handling the message, and a new object would lose that count. Raises BadFrame if there
        is no message at this position.
        """
        if position not in self._contexts:
            self._contexts[position] = self._new_context(position)
            for size, end in zip(self._sizes, accumulate(self._sizes), strict=True):
                if end - size <= position < end:
                    together = list(map(self._new_context, range(end - size, end)))
                    self._contexts[position] = batch_work(together, self._contexts[position])
        return self._contexts[position]

    def find(self, job: str, sequence: int) -> Work | None:
        """Return the context of the message that has the given job and sequence number. The job is given as a string of
        the form "client/number".
        """
        first = 0
        for _, batch in self.messages:
            if sequence in batch.sequences and f"{batch.header.job.client}/{batch.header.job.number}" == job:
                return self.context(first + batch.sequences.index(sequence))
            first += len(batch)
        return None

    def _new_context(self, index: int) -> Work:
        for _, batch in self.messages:
            if index < len(batch):
                expires = None if batch.remaining is None else self._submitted_at + batch.remaining
                return Work(batch, expires, time.monotonic_ns, index, tries=batch.tries + 1, invocation=self)
            index -= len(batch)
        raise BadFrame("it referred to a message that it was not given")

"""Buffers outcomes between the I/O thread, which delivers them in batches, and the caller, which reads one at a time.

The buffer also restores the order of results for ordered jobs.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from itertools import accumulate
from typing import Any, Sequence

from palm.client.message_errors import error_of
from palm.core.message import Payload, Status
from palm.core.route import Route
from palm.errors import PalmError

Chunk = tuple[Sequence[int], list[Payload], "list[int] | None"]
"""A batch of outcomes, as sequence numbers, payloads and statuses. The statuses are None if all messages succeeded."""

Outcome = tuple[int, "bytes | PalmError"]

Ending = bytes | tuple[bytes, ...] | PalmError
"""The outcome of a message: one result, a tuple of any number of results, or an error."""


class ReducedIndexes(list[int]):
    """A list of sequence numbers. If a batch's sequence numbers have this type, the batch holds the results of a
    reduction instead of the results of individual messages.
    """


def endings_of(chunk: Chunk, route: Route) -> list[Ending]:
    sequences, payloads, statuses = chunk
    if statuses is None:
        return payloads  # type: ignore[return-value]  # without statuses, all are results
    return [
        payload  # type: ignore[misc]  # bytes, or a tuple of them
        if status in (Status.OK, Status.MANY)
        else error_of(sequence, status, payload, route)
        for sequence, payload, status in zip(sequences, payloads, statuses, strict=True)
    ]


class PartialResults(tuple[bytes, ...]):
    """The results that a function has yielded so far for a message that is still running. Reading these partial results
    does not mark the message as consumed.
    """


class ResultBuffer:
    """A queue of one job's outcomes. The queue counts the outcomes that the caller has consumed, because flow control
    lets the job send more messages only as outcomes are consumed.

    `put` and `all_chunks` are called on the I/O thread, and all other methods on the caller's thread.
    """

    def __init__(self, route: Route, *, ordered: bool, report_interval: int) -> None:
        self.report_interval = report_interval
        """The count of consumed outcomes is updated in steps, and this is the number of outcomes per step."""
        self.consumed = 0
        """The number of outcomes that the caller has consumed since the last report to the client engine."""
        self.next_sequence = 0
        """In an ordered job, the sequence number of the next message to deliver."""
        self.ready: deque[bytes] = deque()
        """Successful results of an unordered job, which the caller can read without calling `pop`. The caller must
        empty this queue before calling `pop` again.
        """
        self._route = route
        self._ordered = ordered
        self._chunks: deque[Chunk] = deque()
        # Indexes into the current batch: the caller has read the outcomes before `_index`, those before `_counted`
        # are included in the totals, and the totals are next updated at `_stop`.
        self._sequences: Sequence[int] = ()
        self._values: Sequence[Ending] = ()
        self._index = self._counted = self._stop = 0
        self._has_only_results = False
        """Whether the current chunk has only successful results and the job is unordered."""
        self._is_caller_waiting = True
        # The results of the current message, if it does not have exactly one. The message counts as consumed once its
        # last result has been read.
        self._multi_results: tuple[bytes, ...] | None = None
        self._held_back: dict[int, Ending] = {}
        # Messages that failed before a reduction have no position in the order of results.
        self._unordered: deque[Chunk] = deque()
        self._remaining_results: deque[bytes] = deque()
        self._result_count = self._result_bytes = 0

    def put(self, chunk: Chunk, in_order: bool = True) -> bool:
        """Add a batch of outcomes to the buffer. Returns True if the consumer found the buffer empty on its last read,
        and may therefore be waiting to be woken.

        If `in_order` is true, an ordered job must yield these outcomes in the order of their sequence numbers.
        `in_order` is false for the failures of a reduction.
        """
        if in_order or not self._ordered:
            self._chunks.append(chunk)
        else:
            sequences, payloads, statuses = chunk
            assert statuses is not None, "only failures are outside the order of a reduction"
            list_class = ReducedIndexes if isinstance(sequences, ReducedIndexes) else list
            self._unordered.extend(
                (list_class([sequence]), [payload], [status])
                for sequence, payload, status in zip(sequences, payloads, statuses, strict=True)
            )
        was_waiting, self._is_caller_waiting = self._is_caller_waiting, False
        return was_waiting

    def all_chunks(self) -> list[Chunk]:
        """Return all buffered batches of outcomes. The result is valid only if the caller has not consumed any outcome
        yet.
        """
        return [*self._chunks, *self._unordered]

    def pop(self) -> Outcome | None:
        """Return the next outcome, in order if the job is ordered, or None if none is available yet."""
        if self._ordered:
            return self._pop_ordered()
        index = self._index
        if index == self._stop:
            if not self._advance():
                return None
            index = self._index
        self._index = index + 1
        return self._sequences[index], self._values[index]  # type: ignore[return-value]  # tuples occur only in ordered jobs

    def pop_chunk(self) -> Chunk | None:
        """Return the next batch of outcomes in arrival order, or None. This method does not count the returned outcomes
        as consumed, so the caller must do so.
        """
        self._is_caller_waiting = True  # set before the check, so that any later `put` wakes the caller
        queue = self._unordered or self._chunks
        if not queue:
            return None
        self._is_caller_waiting = False
        return queue.popleft()

    def count_message(self, ending: Ending) -> None:
        """Count one message of a chunk from `pop_chunk` as consumed."""
        self.consumed += 1
        if not isinstance(ending, PalmError):
            self._result_count += 1
            self._result_bytes += len(ending) if isinstance(ending, bytes) else sum(map(len, ending))

    def prefetch(self, decode: Callable[[bytes], Any] | None = None) -> None:
        """Move the available results from the current batch or message to the `ready` queue. Does nothing unless the
        job is unordered and they are all successful results. A result that `decode` rejects is left for `pop`.
        """
        if self._has_only_results or (self._multi_results is not None and not self._ordered):
            results: Any = self._values[self._index : self._stop]
            if decode is not None:
                decoded, results = map(decode, results), []
                try:
                    results.extend(decoded)
                except Exception:  # raised again when it is that result's turn, unless it came from a signal handler
                    if _can_decode(decode, self._values[self._index + len(results) : self._stop][:1]):
                        raise
            self.ready.extend(results)
            self._index += len(results)

    def pop_results(self, max_count: int, until_bytes: int) -> tuple[Sequence[int], Sequence[bytes], int]:
        """Remove results from the batch that the caller is currently reading. Stop after `max_count` results, or once
        their total size reaches about `until_bytes` bytes. Nothing is removed unless the job is unordered and the batch
        has only successful results.

        Returns the sequence numbers, the payloads and the total size of the removed results.
        """
        if not self._has_only_results:
            return (), (), 0
        self._update_counts()
        index = self._index
        values: Sequence[Any] = self._values[index : min(self._stop, index + max_count)]
        size = sum(map(len, values))
        if size > until_bytes:
            sizes = list(accumulate(map(len, values)))
            last = bisect_left(sizes, until_bytes)
            values, size = values[: last + 1], sizes[last]
        self._index = self._counted = index + len(values)
        self.consumed += len(values)
        self._result_count += len(values)
        self._result_bytes += size
        return self._sequences[index : self._index], values, size

    def count(self) -> tuple[int, int, int]:
        """Return three counts of what the caller has consumed since the last call: outcomes, successful results, and
        bytes of results.
        """
        self._update_counts()
        counts = self.consumed, self._result_count, self._result_bytes
        self.consumed = self._result_count = self._result_bytes = 0
        return counts

    def _advance(self) -> bool:
        """Make more outcomes available for reading, from the current batch or else from the next one. Returns False if
        no outcomes are left.
        """
        self._update_counts()
        while self._index == len(self._values):
            self._sequences, self._values = (), ()
            self._index = self._counted = self._stop = 0
            self._is_caller_waiting = True  # set before the check, so that any later `put` wakes the caller
            if not self._chunks:
                return False
            self._is_caller_waiting = False
            sequences, payloads, statuses = self._chunks.popleft()
            if statuses is not None and Status.MANY in statuses and not self._ordered:
                self._advance_to_multi_result(sequences, payloads, statuses)
            else:
                self._sequences = sequences
                self._values = endings_of((sequences, payloads, statuses), self._route)
            self._has_only_results = statuses is None and not self._ordered
        self._stop = min(len(self._values), self._index + self.report_interval)
        return True

    def _advance_to_multi_result(self, sequences: Sequence[int], payloads: list[Payload], statuses: list[int]) -> None:
        """Start reading a batch of outcomes in which some messages have several results.

        If the batch's first message has several results, only that message is read. Otherwise, reading stops just
        before the first message that has several results. The rest of the batch goes back into the queue.
        """
        split_at = statuses.index(Status.MANY) or 1
        if len(sequences) > split_at:
            self._chunks.appendleft((sequences[split_at:], payloads[split_at:], statuses[split_at:]))
        results = payloads[0]
        if statuses[0] == Status.MANY and isinstance(results, tuple):
            self._sequences = [sequences[0]] * len(results)
            self._values = self._multi_results = results  # type: ignore[assignment]  # results for a caller are always bytes
            if not results:
                self._update_counts()
        else:
            self._sequences = sequences[:split_at]
            self._values = endings_of((sequences[:split_at], payloads[:split_at], statuses[:split_at]), self._route)

    def _pop_ordered(self) -> Outcome | None:
        held_back = self._held_back
        if self._unordered and not self._remaining_results:
            sequences, payloads, statuses = self._unordered.popleft()
            [error] = endings_of((sequences, payloads, statuses), self._route)
            assert isinstance(error, PalmError), "only failures are outside the order of a reduction"
            self._count((error,))
            return sequences[0], error
        while not self._remaining_results:
            while self.next_sequence not in held_back:
                if self._index == self._stop and not self._advance():
                    return None
                held_back[self._sequences[self._index]] = self._values[self._index]
                self._index += 1
            sequence = self.next_sequence
            self.next_sequence += 1
            value = held_back.pop(sequence)
            if isinstance(value, bytes | PalmError):
                self._count((value,))
                return sequence, value
            self._multi_results = value
            self._remaining_results.extend(value)
            if not value:
                self._count_multi_result()
        result = self._remaining_results.popleft()
        if not self._remaining_results:
            self._count_multi_result()
        return self.next_sequence - 1, result

    def _update_counts(self) -> None:
        """Add the outcomes read from the current batch to the totals. Ordered jobs do not need this step, because they
        count each outcome as it is read.
        """
        if self._ordered:
            return
        index = self._index - len(self.ready)
        if self._multi_results is None:
            self._count(self._values[self._counted : index])
        elif index == len(self._multi_results):
            self._count_multi_result()
        self._counted = index

    def _count_multi_result(self) -> None:
        """Mark a message as consumed once the caller has read the last of the message's multiple results."""
        assert self._multi_results is not None
        if type(self._multi_results) is not PartialResults:
            self.consumed += 1
            self._result_count += 1
            self._result_bytes += sum(map(len, self._multi_results))
        self._multi_results = None

    def _count(self, values: Sequence[Ending]) -> None:
        are_results = self._has_only_results or set(map(type, values)) <= {bytes}
        results: Any = values if are_results else [value for value in values if isinstance(value, bytes)]
        self.consumed += len(values)
        self._result_count += len(results)
        self._result_bytes += sum(map(len, results))


def _can_decode(decode: Callable[[bytes], Any], results: Sequence[Any]) -> bool:
    try:
        list(map(decode, results))
    except Exception:  # a type's own validators can raise anything
        return False
    return True

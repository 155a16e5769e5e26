"""Buffers outcomes between the I/O thread, which delivers them in batches, and the caller, which reads one at a time.

The buffer also restores the order of results for ordered jobs.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from itertools import accumulate, pairwise
from typing import Any, Sequence

from palm.core.effect import ResultKey
from palm.core.message import Payload, Status, results_bytes
from palm.core.route import Route
from palm.errors import HandlerFailed, MessageFailed, PalmError
from palm.messaging.message_errors import error_of
from palm.messaging.payloads import ResultDecoder

Chunk = tuple[Sequence[int], list[Payload], "list[int] | None"]
"""A batch of outcomes, as sequence numbers, payloads and statuses. The statuses are None if all messages succeeded."""

Outcome = tuple[int, "bytes | PalmError"]

Ending = bytes | tuple[bytes, ...] | PalmError
"""The outcome of a message: one result, a tuple of any number of results, or an error."""

MAX_REDUCED_STEP = 4_096
"""The most results of a reduction that are decoded ahead of the caller. Each step wakes the I/O thread."""


class ReducedIndexes(list[int]):
    """A list of sequence numbers. If a batch's sequence numbers have this type, the batch holds the results of a
    reduction instead of the results of individual messages.
    """

    keys: Sequence[ResultKey | None] | None = None
    """See `Deliver.result_keys`."""


def endings_of(chunk: Chunk, route: Route) -> list[Ending]:
    sequences, payloads, statuses = chunk
    if statuses is None:
        return payloads  # type: ignore[return-value]  # without statuses, all are results
    endings: list[Ending] = [
        payload  # type: ignore[misc]  # bytes, or a tuple of them
        if status in (Status.OK, Status.MANY)
        else error_of(sequence, status, payload, route)
        for sequence, payload, status in zip(sequences, payloads, statuses, strict=True)
    ]
    if isinstance(sequences, ReducedIndexes):
        for ending in endings:
            if isinstance(ending, MessageFailed):
                ending.sequence = None
    return endings


def set_message_ids(endings: Sequence[Ending], job_id: str) -> None:
    """Give each `HandlerFailed` its function's `self.message.id`, or the job's id if it belongs to no one message."""
    for ending in endings:
        if isinstance(ending, HandlerFailed):
            ending._message_id = job_id if ending.sequence is None else f"{job_id}/{ending.sequence}"


def totals_of(chunk: Chunk) -> tuple[int, int, int]:
    """Return the number of outcomes, how many are successful, and the size of their results."""
    sequences, payloads, statuses = chunk
    if statuses is None:
        return len(sequences), len(sequences), sum(map(len, payloads))
    successes = sum(status in (Status.OK, Status.MANY) for status in statuses)
    return len(sequences), successes, sum(map(results_bytes, payloads, statuses))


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
        """In an ordered job, the sequence number of the next message to queue for the caller."""
        self.ready: deque[bytes] = deque()
        """Successful results, which the caller can read without calling `pop`. The caller must empty this queue
        before calling `pop` again.
        """
        self.is_reduced = False
        """Whether the batch that the caller is reading holds the results of a reduction."""
        self.on_live_taken: Callable[[tuple[bytes, ...]], None] | None = None
        """Called with the results of a live stream, when the caller begins to read them."""
        self.job_id = ""
        """The job's id in the cluster, once it is open."""
        self._route = route
        self._ordered = ordered
        self._chunks: deque[Chunk] = deque()
        # Indexes into the current batch: the caller has read the outcomes before `_index`, those before `_counted`
        # are included in the totals, and the totals are next updated at `_stop`.
        self._sequences: Sequence[int] = ()
        self._values: Sequence[Any] = ()
        self._index = self._counted = self._stop = 0
        self._has_only_results = False
        """Whether the current chunk has exactly one result for each message."""
        self._is_caller_waiting = True
        # The results of the current message, if it does not have exactly one. The message counts as consumed once its
        # last result has been read.
        self._multi_results: tuple[bytes, ...] | None = None
        self._held_back: dict[int, Chunk] = {}
        """In an ordered job, the runs of consecutive outcomes that wait for earlier ones, by first sequence number."""
        self._result_count = self._result_bytes = 0

    def put(self, chunk: Chunk, in_order: bool = True) -> bool:
        """Add a batch of outcomes to the buffer. Returns True if the consumer found the buffer empty on its last read,
        and may therefore be waiting to be woken.

        If `in_order` is true, an ordered job must yield these outcomes in the order of their sequence numbers.
        `in_order` is false for the failures of a reduction.
        """
        if not (self._ordered and in_order):
            self._chunks.append(chunk)
        elif not self._put_in_order(chunk):
            return False
        was_waiting, self._is_caller_waiting = self._is_caller_waiting, False
        return was_waiting

    def _put_in_order(self, chunk: Chunk) -> bool:
        """Queue the outcomes whose predecessors have all arrived, and return whether there were any."""
        sequences, first = chunk[0], self.next_sequence
        gaps = [index for index, (before, sequence) in enumerate(pairwise(sequences), 1) if sequence != before + 1]
        for start, stop in pairwise([0, *gaps, len(sequences)] if sequences else ()):
            self._held_back[sequences[start]] = _slice(chunk, start, stop)
        while run := self._held_back.pop(self.next_sequence, None):
            self._chunks.append(run)
            self.next_sequence += len(run[0])
        return self.next_sequence > first

    def all_chunks(self) -> list[Chunk]:
        """Return all buffered batches of outcomes. The result is valid only if the caller has not consumed any outcome
        yet.
        """
        return [*self._chunks, *self._held_back.values()]

    def pop(self) -> Outcome | None:
        """Return the next outcome, or None if none is available yet."""
        if self._index == self._stop and not self._advance():
            return None
        index = self._index
        self._index = index + 1
        value = self._values[index]
        if isinstance(value, PalmError):
            # Remove the error from the buffer. Once it is raised, its traceback refers to the caller's iterator, and
            # the job is freed only when that iterator is garbage-collected.
            self._values[index] = None  # type: ignore[index]  # a batch with errors is a list
        return self._sequences[index], value

    def pop_chunk(self) -> Chunk | None:
        """Return the next batch of outcomes, or None. This method does not count the returned outcomes as consumed, so
        the caller must do so.
        """
        self._is_caller_waiting = True  # set before the check, so that any later `put` wakes the caller
        if not self._chunks:
            return None
        self._is_caller_waiting = False
        chunk = self._chunks.popleft()
        if self.on_live_taken is not None and type(results := chunk[1][0]) is PartialResults:
            self.on_live_taken(results)
        return chunk

    def count_message(self, ending: Ending) -> None:
        """Count one message as consumed."""
        self.consumed += 1
        if not isinstance(ending, PalmError):
            self._result_count += 1
            self._result_bytes += len(ending) if isinstance(ending, bytes) else sum(map(len, ending))

    def prefetch(self, decoder: ResultDecoder | None = None) -> None:
        """Move the available results from the current batch or message to the `ready` queue. Does nothing unless they
        are all successful results. A result that `decoder` rejects is left for `pop`.
        """
        if self._has_only_results or self._multi_results is not None:
            results: Any = self._values[self._index : self._stop]
            if decoder is not None:
                decode = decoder.column_decoder(results)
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
        their total size reaches about `until_bytes` bytes. Nothing is removed unless the batch has only successful
        results.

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
            if (chunk := self.pop_chunk()) is None:
                return False
            self._start_reading(chunk)
        step = self.report_interval
        if self.is_reduced:
            # A reduction can emit many windows of results at once. Frequent reports could not reopen the window.
            step = max(step, min(MAX_REDUCED_STEP, (len(self._values) - self._index) // 8))
        self._stop = min(len(self._values), self._index + step)
        return True

    def _start_reading(self, chunk: Chunk) -> None:
        """Make a batch the current one.

        A message that does not have exactly one result is read alone. The batch is cut around all such messages at
        once, and every piece but the first goes back into the queue.
        """
        sequences, payloads, statuses = chunk
        self._has_only_results = statuses is None
        self.is_reduced = type(sequences) is ReducedIndexes
        if statuses is not None and Status.MANY in statuses:
            if len(sequences) > 1:
                alone = [index for index, status in enumerate(statuses) if status == Status.MANY]
                cuts = sorted({0, len(sequences), *alone, *(index + 1 for index in alone)})
                chunk, *rest = [_slice(chunk, start, stop) for start, stop in pairwise(cuts)]
                self._chunks.extendleft(reversed(rest))
            results = payloads[0]
            if statuses[0] == Status.MANY and isinstance(results, tuple):
                self._sequences = [sequences[0]] * len(results)
                self._values = self._multi_results = results  # type: ignore[assignment]  # they are always bytes
                self._update_counts()  # a message without results is consumed at once
                return
        self._sequences, self._values = chunk[0], endings_of(chunk, self._route)
        if statuses is not None:
            set_message_ids(self._values, self.job_id)

    def _update_counts(self) -> None:
        """Add the outcomes read from the current batch to the totals."""
        index, multi_results = self._index - len(self.ready), self._multi_results
        if multi_results is None:
            values = self._values[self._counted : index]
            are_results = self._has_only_results or set(map(type, values)) <= {bytes}
            results = values if are_results else [value for value in values if isinstance(value, bytes)]
            self.consumed += len(values)
            self._result_count += len(results)
            self._result_bytes += sum(map(len, results))
        elif index == len(multi_results):
            self._multi_results = None
            if type(multi_results) is not PartialResults:
                self.count_message(multi_results)
        self._counted = index


def _slice(chunk: Chunk, start: int, stop: int | None) -> Chunk:
    sequences, payloads, statuses = chunk
    part = sequences[start:stop]
    return (
        ReducedIndexes(part) if type(sequences) is ReducedIndexes else part,
        payloads[start:stop],
        statuses and statuses[start:stop],
    )


def _can_decode(decode: Callable[[bytes], Any], results: Sequence[Any]) -> bool:
    try:
        list(map(decode, results))
    except Exception:  # a type's own validators can raise anything
        return False
    return True

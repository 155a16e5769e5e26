"""`IterableSource`, the source for an iterable that can only be read from the beginning, such as a generator.

A generator may block for any length of time between two items, and may hold a connection that works on only one thread.
It therefore gets a thread of its own, on which it is skipped, read and closed. That thread puts each item in a buffer
at once, and `read` takes whatever is there.

The two threads wait for each other in three steps, all under the lock `JobThreads.changed`:

1. `start` waits until the iterator's thread has skipped what earlier runs have read (`_has_skipped`).
2. That thread waits for the first `read` (`_is_wanted`), so that a run that fails to start uses up no item.
3. It then fills the buffer, and waits whenever that is full, until the items end (`_has_ended`) or raise (`_error`).
"""

from __future__ import annotations

import inspect
import zlib
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Iterable, Iterator

from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.errors import JobChanged
from palm.named_jobs.connector import Batch, Connector
from palm.named_jobs.records import Snapshot, encode_payloads
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.marks import remove_marks

if TYPE_CHECKING:
    from palm.named_jobs.job_threads import JobThreads

BATCH_RECORDS = 2048
BATCH_BYTES = 1 << 20
BATCH_WAIT_S = 0.02
"""How long `read` waits for more items once it has one."""
IDLE_WAIT_S = 1.0
"""How long `read` waits for the first item. Between reads, the job looks for messages to retry."""


class IterableSource(Connector):
    """A source whose position consists of the number of items read so far and a checksum of those items."""

    def __init__(self, items: Iterable[Any]) -> None:
        self._items = items
        self._count = self._checksum = 0
        """The position after the last item that was skipped or put in the buffer."""
        self._buffer: list[Any] = []
        self._buffer_bytes = 0
        self._error: Exception | None = None
        self._has_skipped = self._is_wanted = self._has_ended = False

    def describe(self) -> str:
        return "an iterator"

    def check_finished(self, position: list[int] | None) -> None:
        """Raise JobChanged unless the iterable has exactly the items that a finished job has read."""
        if self._has_ended:
            return
        with self._iterating() as iterator:
            self._skip(iterator, position, expects_end=True)
        self._has_ended = True

    def start(self, threads: JobThreads, position: list[int] | None, is_read: bool) -> None:
        """Start the iterator's thread, and wait until it has skipped the items that earlier runs have read. If those
        have changed, the job stops with JobChanged.
        """
        self._threads = threads
        if is_read:
            self.check_finished(position)
            return
        threads.spawn("iterator", partial(self._iterate, position))
        threads.wait(lambda: self._has_skipped)

    def read(self, position: list[int] | None) -> Batch | None:
        """Return the buffered items, an empty batch if none has come for a while, or None after the last item."""
        threads = self._threads
        with threads.changed:
            if not self._is_wanted:
                self._is_wanted = True
                threads.changed.notify_all()
            threads.wait(lambda: self._buffer or self._is_over, IDLE_WAIT_S)
            threads.wait(lambda: self._is_full or self._is_over, BATCH_WAIT_S)
            if self._buffer:
                return self._take_buffer()
            if self._error is not None:  # only now, so that the earlier items are not lost
                raise self._error
            return None if self._has_ended else Batch([], position)

    def _take_buffer(self) -> Batch:
        if self._is_full:  # the iterator's thread is waiting for room
            self._threads.changed.notify_all()
        items = self._buffer
        self._buffer, self._buffer_bytes = [], 0
        return Batch(items, [self._count, self._checksum])

    def ack(self, position: list[int]) -> None:
        """Do nothing, because a restarted job iterates from the beginning."""

    @property
    def _is_full(self) -> bool:
        return len(self._buffer) >= BATCH_RECORDS or self._buffer_bytes >= BATCH_BYTES

    @property
    def _is_over(self) -> bool:
        return self._has_ended or self._error is not None

    # -- the iterator's thread ----------------------------------------------------------------------------------------

    def _iterate(self, position: list[int] | None) -> None:
        threads = self._threads
        with self._iterating() as iterator:
            self._skip(iterator, position, expects_end=False)
            self._has_ended = False
            with threads.changed:
                self._has_skipped = True
                threads.changed.notify_all()
            threads.wait(lambda: self._is_wanted)
            try:
                self._fill_buffer(iterator)
            except Exception as error:  # raised by `read`
                self._error = error
        with threads.changed:
            self._has_ended = self._error is None
            threads.changed.notify_all()

    def _fill_buffer(self, iterator: Iterator[Any]) -> None:
        threads = self._threads
        for item in iterator:
            record = payload = item
            if type(item) is not bytes:  # it may be mutable
                record, payload = _snapshot_of(item)
            with threads.changed:
                self._advance_position(payload)
                self._buffer.append(record)
                self._buffer_bytes += len(payload)
                # `read` waits only for the first item and for a full buffer. Waking it for each item would be slow.
                if len(self._buffer) == 1 or self._is_full or threads.is_stopping:
                    threads.changed.notify_all()
                    threads.wait(lambda: not self._is_full)  # raises if the job is stopping

    @contextmanager
    def _iterating(self) -> Iterator[Iterator[Any]]:
        """Yield an iterator of the items, and close it on this thread if it is a generator that was left midway."""
        iterator = iter(self._items)
        try:
            yield iterator
        finally:
            # The garbage collector would run its `finally` blocks on any thread. A generator that has not begun stays
            # open, so that the caller can pass it to another run.
            if inspect.isgenerator(iterator) and inspect.getgeneratorstate(iterator) == inspect.GEN_SUSPENDED:
                iterator.close()

    def _skip(self, iterator: Iterator[Any], position: list[int] | None, *, expects_end: bool) -> None:
        """Read up to `position`. Raises JobChanged if the items differ, or go on although `expects_end`."""
        count, checksum = position or (0, 0)
        self._count = self._checksum = 0
        limit = count + 1 if expects_end else count  # an extra item makes the counts differ
        for item in islice(iterator, limit):
            self._advance_position(item if type(item) is bytes else _snapshot_of(item)[1])
        if (self._count, self._checksum) != (count, checksum):
            raise JobChanged(f"the first {count} items of the iterator differ from those that the job already read")

    def _advance_position(self, payload: bytes) -> None:
        self._count += 1
        # The length counts too, so that "ab", "c" differs from "a", "bc". Journals store this checksum.
        self._checksum = zlib.crc32(payload, (self._checksum + len(payload)) & 0xFFFFFFFF)


def _snapshot_of(item: Any) -> tuple[Snapshot | Unreadable, bytes]:
    """Encode an item before its generator continues. Also returns the bytes that count for the checksum."""
    [payload], type_code, reasons = encode_payloads([item], PAYLOAD_CEILING_BYTES)
    if reasons:
        return Unreadable(reasons[0], payload), remove_marks(payload)
    if type(item) is dict:  # a generator may refill one dict for every row
        item = item.copy()
    return Snapshot(item, payload, type_code), remove_marks(payload)

"""Wraps sequences and other iterables as sources for named jobs, and validates user-defined sources and sinks."""

from __future__ import annotations

import inspect
import time
import zlib
from hashlib import blake2b
from itertools import islice
from typing import Any, Iterable, Sequence

from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.errors import JobChanged
from palm.named_jobs.connector import Batch, Connector, Sink, Source
from palm.named_jobs.records import encode_payloads, escape_for_storage, pack
from palm.payloads.marks import remove_marks

BATCH_RECORDS = 2048
BATCH_BYTES = 1 << 20
BATCH_WAIT_S = 0.02
"""How long the job collects records from a slow iterator before it commits the collected records to the journal."""

MAX_HASHED_RECORDS = 100_000
MAX_HASHED_LAZY_RECORDS = 1000
"""The maximum number of items that are hashed to detect whether a sequence has changed between runs. A longer sequence
is sampled at even intervals, so that a restart stays fast. `MAX_HASHED_LAZY_RECORDS` applies to sequences that are not
lists or tuples, because such sequences may compute or load each item on access.
"""


def source_of(source: Any) -> Source:
    """Return `source` unchanged if it has `read` and `ack` methods, and otherwise wrap it in a `Source`. Raises
    TypeError if `source` lacks these methods and cannot be wrapped.
    """
    if hasattr(source, "read") and hasattr(source, "ack"):
        _check_blocking(source, "read", "ack")
        return source  # type: ignore[no-any-return]  # checked above
    if isinstance(source, str | bytes | bytearray):
        remedy = "to read files, use palm.Files(path); to send one payload, put it in a list"
    elif isinstance(source, set | frozenset):
        remedy = "the order of a set differs between processes, so use sorted(...)"
    elif hasattr(source, "__len__") and hasattr(source, "__getitem__") and not hasattr(source, "keys"):
        return SequenceSource(source)
    elif isinstance(source, Iterable):
        return IterableSource(source)
    else:
        remedy = (
            "use a sequence, palm.Files(path), palm.Query(sql), or an object with the methods read(position) and "
            "ack(position)"
        )
    raise TypeError(f"the source of a named job cannot be {source!r:.80}: {remedy}")


def sinks_of(into: Any) -> list[Sink]:
    """Return a list of the sinks in the argument `into`. Raises TypeError if one of them is not a sink."""
    sinks = [] if into is None else list(into) if isinstance(into, list | tuple) else [into]
    for sink in sinks:
        if isinstance(sink, Connector) and type(sink).write_in is not Connector.write_in:
            continue
        if not callable(getattr(sink, "write", None)) or hasattr(sink, "fileno"):
            raise TypeError(
                f"into is {sink!r:.80}: use palm.Files(path), palm.Table(name), or an object with write(output)"
            )
        _check_blocking(sink, "write")
    return sinks


def description_of(connector: object) -> str:
    describe = getattr(connector, "describe", None)
    return escape_for_storage(str(describe()) if callable(describe) else type(connector).__name__)


def _check_blocking(connector: object, *methods: str) -> None:
    for name in methods:
        if inspect.iscoroutinefunction(getattr(connector, name)):
            raise TypeError(
                f"{type(connector).__name__}.{name} cannot be async: it runs on its own thread, and may block"
            )


class SequenceSource(Connector):
    """A source that reads any object with a length and integer indexes. Its position is the next index to read."""

    def __init__(self, items: Sequence[Any]) -> None:
        self._items = items
        self._is_builtin = type(items) in (list, tuple, range)

    def describe(self) -> str:
        count = len(self._items)
        step = -(-count // (MAX_HASHED_RECORDS if type(self._items) in (list, tuple) else MAX_HASHED_LAZY_RECORDS))
        digest = blake2b(digest_size=8)
        if isinstance(self._items, range):
            return repr(self._items)
        for start in range(0, count, BATCH_RECORDS * step or 1):
            digest.update(pack(_encoded(self._slice(start, start + BATCH_RECORDS * step, step))))
        digest.update(pack(_encoded(self._slice(max(0, count - 1), count))))
        return f"a sequence of {count} items with digest {digest.hexdigest()}"

    def read(self, position: int | None) -> Batch | None:
        start = position or 0
        if start >= len(self._items):
            return None
        [first] = _encoded(self._slice(start, start + 1))
        items = self._slice(start, start + min(BATCH_RECORDS, 1 + BATCH_BYTES // (len(first) or 1)))
        return Batch(items, start + len(items))

    def ack(self, position: int) -> None:
        """Do nothing, because the items of an in-memory sequence need no acknowledgement."""

    def _slice(self, start: int, stop: int, step: int = 1) -> Sequence[Any]:
        if self._is_builtin:
            return self._items[start:stop:step]
        return [self._items[index] for index in range(start, min(stop, len(self._items)), step)]


class IterableSource(Connector):
    """A source for an iterable that can only be read from the beginning, such as a generator.

    The source's position consists of the number of items read so far and a checksum of those items.
    """

    def __init__(self, items: Iterable[Any]) -> None:
        self._items = items
        self._count = self._checksum = 0
        self._error: Exception | None = None
        self._has_ended = False

    def describe(self) -> str:
        return "an iterator"

    def skip_to(self, position: list[int] | None, is_end: bool) -> None:
        """Start iterating, and skip the items that earlier runs have read. Raises JobChanged if the skipped items
        differ from the items that the earlier runs read.
        """
        count, checksum = position or (0, 0)
        if is_end and self._has_ended:
            return
        self._iterator = iter(self._items)
        for item in islice(self._iterator, count + is_end):
            self._add(item)
        if (self._count, self._checksum) != (count, checksum):
            raise JobChanged(f"the first {count} items of the iterator differ from those that the job already read")
        self._has_ended = is_end

    def read(self, position: list[int] | None) -> Batch | None:
        if self._error is not None:
            raise self._error
        items, size, deadline = [], 0, time.monotonic() + BATCH_WAIT_S
        try:
            for item in islice(self._iterator, BATCH_RECORDS):
                items.append(item)
                size += self._add(item)
                if size >= BATCH_BYTES or time.monotonic() >= deadline:
                    break
        except Exception as error:  # raised by the next call, so that the earlier items are not lost
            self._error = error
        self._has_ended = not items and self._error is None
        return None if self._has_ended else Batch(items, [self._count, self._checksum])

    def ack(self, position: list[int]) -> None:
        """Do nothing. An iterable needs no acknowledgement, because a restarted job iterates over it from the
        beginning.
        """

    def _add(self, item: Any) -> int:
        payload = item if type(item) is bytes else _encoded([item])[0]
        self._count += 1
        self._checksum = zlib.crc32(payload, self._checksum + len(payload) & 0xFFFFFFFF)
        return len(payload)


def _encoded(items: Sequence[Any]) -> list[bytes]:
    return list(map(remove_marks, encode_payloads(items, PAYLOAD_CEILING_BYTES)[0]))

"""Turns the argument `source` of a named job into a `Source`, and validates user-defined sources and sinks."""

from __future__ import annotations

import inspect
import json
from hashlib import blake2b
from typing import Any, Iterable, Sequence

from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.errors import BadRequest
from palm.named_jobs.connector import Batch, Connector, RecordBatch, Sink, Source
from palm.named_jobs.iterator_source import BATCH_BYTES, BATCH_RECORDS, IterableSource
from palm.named_jobs.records import encode_payloads, escape_for_storage, pack
from palm.payloads.marks import remove_marks
from palm.wire.metadata import MAX_ID_BYTES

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
    if into is None:
        return []
    sinks = list(into) if isinstance(into, list | tuple) else [into]
    for sink in sinks:
        writes_in_journal = isinstance(sink, Connector) and type(sink).write_in is not Connector.write_in
        if writes_in_journal:  # it need not have `write`
            continue
        is_open_file = hasattr(sink, "fileno")  # its `write` cannot take an `Output`
        if is_open_file or not callable(getattr(sink, "write", None)):
            raise TypeError(
                f"into is {sink!r:.80}: use palm.Files(path), palm.Table(name), or an object with write(output)"
            )
        _check_blocking(sink, "write")
    return sinks


def hooks_of(source_or_sink: object) -> Connector:
    """Return the object itself if it is a `Connector`, and otherwise one whose `open` and other hooks do nothing."""
    if isinstance(source_or_sink, Connector):
        return source_or_sink
    return Connector()


def description_of(connector: object) -> str:
    """Return the text by which a job notices that its source or one of its sinks has changed between runs."""
    describe = getattr(connector, "describe", None)
    if callable(describe):
        return escape_for_storage(str(describe()))
    return escape_for_storage(type(connector).__name__)


def batch_of(records: Any, position: Any, source: str) -> RecordBatch | None:
    """Check and convert the value that a source's `read` has returned when it was called with `position`."""
    if records is None:
        return None
    batch = records
    if not isinstance(records, Batch):
        batch = _batch_of_pairs(records, position, source)
    ids = None
    max_id_bytes = 0
    try:
        # Round-trip the position through JSON, so that it has the same types as after a restart.
        next_position = json.loads(json.dumps(batch.position, allow_nan=False))
        if batch.ids is not None:
            ids = [id if type(id) is str else _id_text(id) for id in batch.ids]
            max_id_bytes = max(map(len, map(str.encode, ids)), default=0)
    except (TypeError, ValueError) as error:
        raise TypeError(f"{source}.read returned an id or a position that is not a JSON value: {error}") from error
    if ids is not None and (len(ids) != len(batch.payloads) or "" in ids or max_id_bytes > MAX_ID_BYTES):
        raise BadRequest(f"{source}.read must return one id of 1 to {MAX_ID_BYTES} bytes for each payload")
    if isinstance(batch, RecordBatch):
        return RecordBatch(batch.payloads, next_position, ids, batch.records, batch.partitions, batch.source_id)
    return RecordBatch(batch.payloads, next_position, ids)


def _batch_of_pairs(records: Any, position: Any, source: str) -> Batch:
    """Convert a dict or `(id, payload)` pairs. The position of such a source is the last id that it has returned."""
    if isinstance(records, dict):
        records = records.items()
    pairs = list(records)
    for pair in pairs:
        if not isinstance(pair, tuple | list) or len(pair) != 2:
            raise TypeError(f"{source}.read returned {pairs!r:.80}; it must return (id, payload) pairs, or None")
    ids = [id for id, _ in pairs]
    payloads = [payload for _, payload in pairs]
    if ids:
        position = ids[-1]
    return Batch(payloads, _text_if_bytes(position), ids)


def _text_if_bytes(id: Any) -> Any:
    if isinstance(id, bytes):  # as from Redis; JSON has no bytes
        return id.decode(errors="backslashreplace")
    return id


def _id_text(id: Any) -> str:
    if isinstance(id, str | bytes):
        return str(_text_if_bytes(id))
    return json.dumps(id, separators=(",", ":"))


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

    def describe(self) -> str:
        """Identify the items by a digest. Journals store this text, so the same items must always give the same one."""
        count = len(self._items)
        if isinstance(self._items, range):
            return repr(self._items)
        max_hashed = MAX_HASHED_LAZY_RECORDS
        if type(self._items) in (list, tuple):
            max_hashed = MAX_HASHED_RECORDS
        step = max(1, (count + max_hashed - 1) // max_hashed)
        items_per_batch = BATCH_RECORDS * step
        digest = blake2b(digest_size=8)
        for start in range(0, count, items_per_batch):
            sample = self._slice(start, start + items_per_batch, step)
            digest.update(pack(_encoded(sample)))
        last_item = self._slice(max(0, count - 1), count)  # the steps may have skipped it
        digest.update(pack(_encoded(last_item)))
        return f"a sequence of {count} items with digest {digest.hexdigest()}"

    def read(self, position: int | None) -> Batch | None:
        start = position or 0
        if start >= len(self._items):
            return None
        # Estimate from the first item how many fit in a batch.
        [first_payload] = _encoded(self._slice(start, start + 1))
        count = min(BATCH_RECORDS, 1 + BATCH_BYTES // max(1, len(first_payload)))
        items = self._slice(start, start + count)
        return Batch(items, start + len(items))

    def ack(self, position: int) -> None:
        """Do nothing, because the items of an in-memory sequence need no acknowledgement."""

    def _slice(self, start: int, stop: int, step: int = 1) -> Sequence[Any]:
        if type(self._items) in (list, tuple, range):
            return self._items[start:stop:step]
        # Other classes, such as a PyTorch dataset, may not accept a slice.
        return [self._items[index] for index in range(start, min(stop, len(self._items)), step)]


def _encoded(items: Sequence[Any]) -> list[bytes]:
    payloads, _, _ = encode_payloads(items, PAYLOAD_CEILING_BYTES)
    return list(map(remove_marks, payloads))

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


def hooks_of(source_or_sink: object) -> Connector:
    """Return the object itself if it is a `Connector`, and otherwise one whose `open` and other hooks do nothing."""
    return source_or_sink if isinstance(source_or_sink, Connector) else Connector()


def description_of(connector: object) -> str:
    describe = getattr(connector, "describe", None)
    return escape_for_storage(str(describe()) if callable(describe) else type(connector).__name__)


def batch_of(records: Any, position: Any, source: str) -> RecordBatch | None:
    """Check and convert the value that a source's `read` has returned."""
    if records is None:
        return None
    if not isinstance(records, Batch):
        pairs = list(records.items() if isinstance(records, dict) else records)
        if not all(isinstance(pair, tuple | list) and len(pair) == 2 for pair in pairs):
            raise TypeError(f"{source}.read returned {pairs!r:.80}; it must return (id, payload) pairs, or None")
        last = pairs[-1][0] if pairs else position
        records = Batch([payload for _, payload in pairs], _text_if_bytes(last), [id for id, _ in pairs])
    try:
        # Round-trip the position through JSON, so that it has the same types as after a restart.
        position = json.loads(json.dumps(records.position, allow_nan=False))
        ids = None if records.ids is None else [id if type(id) is str else _id_text(id) for id in records.ids]
        max_id_bytes = max((len(id.encode()) for id in ids or ()), default=0)
    except (TypeError, ValueError) as error:
        raise TypeError(f"{source}.read returned an id or a position that is not a JSON value: {error}") from error
    if ids is not None and (len(ids) != len(records.payloads) or "" in ids or max_id_bytes > MAX_ID_BYTES):
        raise BadRequest(f"{source}.read must return one id of 1 to {MAX_ID_BYTES} bytes for each payload")
    if isinstance(records, RecordBatch):
        return RecordBatch(records.payloads, position, ids, records.records, records.partitions, records.source_id)
    return RecordBatch(records.payloads, position, ids)


def _text_if_bytes(id: Any) -> Any:
    return id.decode(errors="backslashreplace") if isinstance(id, bytes) else id


def _id_text(id: Any) -> str:
    return str(_text_if_bytes(id)) if isinstance(id, str | bytes) else json.dumps(id, separators=(",", ":"))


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
        if type(self._items) in (list, tuple, range):
            return self._items[start:stop:step]
        return [self._items[index] for index in range(start, min(stop, len(self._items)), step)]


def _encoded(items: Sequence[Any]) -> list[bytes]:
    return list(map(remove_marks, encode_payloads(items, PAYLOAD_CEILING_BYTES)[0]))

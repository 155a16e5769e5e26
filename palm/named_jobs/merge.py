"""`Merge`, a source that reads several others, each on a thread of its own.

Each thread keeps one batch ready, and `read` takes the batch of one source at a time. The position has a `_Place` for
each source. A partition of the merge is a pair of a source's name and that source's partition or file, if it has any.
"""

from __future__ import annotations

import time
from contextlib import closing, suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

import msgspec
from msgspec.structs import replace

from palm.core.backoff import Backoff
from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.errors import BadRequest, JobChanged
from palm.named_jobs.connector import Connector, FileConnector, JobContext, RecordBatch, Source
from palm.named_jobs.incremental import is_incremental
from palm.named_jobs.iterable_sources import SequenceSource, batch_of, description_of, hooks_of, source_of
from palm.named_jobs.iterator_source import IterableSource
from palm.named_jobs.progress import CaughtUp
from palm.named_jobs.records import BYTES, Snapshot, encode_payloads
from palm.named_jobs.row_values import json_value
from palm.named_jobs.stalls import MAX_STALL_BESIDE_LIVE_S, MAX_STALL_S, ReadTimer
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import ColumnType, kind_of
from palm.payloads.declared import StringForm
from palm.ports.journal import Transaction
from palm.wire.source_record import NO_RECORD

if TYPE_CHECKING:
    from palm.named_jobs.job_threads import JobThreads
    from palm.named_jobs.run_state import SourceStatus

MAX_PAUSE_S = 1.0
"""How long the other sources wait for the one that holds the watermark, whose records may never reach the stage."""

EMPTY_READ_BACKOFF = Backoff(first_ns=1_000_000, max_ns=50_000_000)

_check_json = msgspec.json.Decoder(msgspec.Raw).decode


class Merge(Connector):
    """A source that reads several sources in one named job. A payload of the source `ride` becomes `{"ride": payload}`.

    Each source keeps its order, and has its own watermarks. The merge is finished once all its sources are. Message ids
    begin with the source's name and a colon, and `self.message.record.source` has the name too. The hint of a source's
    field types the cells of a CSV file, and says whether a record is text or bytes.

    How the sources interleave is unspecified: a `KeyedServer` sees it, but a `TimedServer` with `time` does not. The
    job prefers to read the source that holds the watermark, so that few events have to wait, and `palm why` names it.

    A source class is idle while its `read` returns nothing. A generator between two items is only waiting, and so is a
    class that usually answers promptly, once a `read` takes two seconds. A stage ignores a waiting source after its
    `idle`. Without `idle`, it warns after 5 seconds, and waits for 15 minutes, or for one minute if a source other than
    a sequence or files still delivers records. Records that the source gives after that may be late.

    Args:
        **sources: Anything that `Client.run` takes as a source. A `TimedServer` gets events that have the same time in
            the order of these arguments.

    Raises:
        BadRequest: There is no source, or one is a `Merge` or is given twice.

    Example:
        client.run("paid", Merge(ride=Kafka("kafka:9092", "rides"), fare=Files("fares.csv")), "rides.join")
    """

    def __init__(self, /, **sources: Any) -> None:
        self.sources = {name: source_of(source) for name, source in sources.items()}
        readers = [id(source) for source in self.sources.values() if not isinstance(source, Merge)]
        if not sources or len(set(readers)) < len(sources):
            raise BadRequest("Merge needs different sources that are not merges, as in Merge(ride=rides, fare=fares)")
        self._feeds: list[_Feed] = []
        self._palm_is_incremental = any(map(is_incremental, self.sources.values()))

    def describe(self) -> str:
        """Internal: identify the sources and their order."""
        return f"Merge({', '.join(f'{name}={description_of(source)}' for name, source in self.sources.items())})"

    @property
    def is_stream(self) -> bool:
        """Internal: whether a source has had to wait for new records."""
        return any(feed.is_stream for feed in self._feeds)

    def start(self, threads: JobThreads, status: SourceStatus, prefix: str, position: Any, job: JobContext) -> None:
        """Internal: start a thread for each source."""
        self._threads = threads
        self._source_status = status
        assert job.types is not None, "a named job has types"
        self._merged_types = job.types
        self._feeds = [
            _Feed(threads, prefix, name, source, _Place(*(position or {}).get(name, ())), job, index)
            for index, (name, source) in enumerate(self.sources.items())
        ]
        for feed in self._feeds:
            self._threads.spawn("iterator", feed.run)

    def check_finished(self, position: Any) -> None:
        """Internal: raise JobChanged if an iterator does not have the items that the finished job has read."""
        for name, source in self.sources.items():
            if isinstance(source, IterableSource):
                source.check_finished(_Place(*position[name]).position)

    def read(self, position: Any) -> RecordBatch | None:
        """Internal: return the next batch of one of the sources."""
        feeds = self._feeds
        if all(feed.taken.is_finished for feed in feeds):
            return None
        with self._threads.changed:
            self._threads.wait(self._next_feed, MAX_PAUSE_S / 10)
            chosen = self._next_feed()
            batch = RecordBatch((), None) if chosen is None else chosen.take()
            self._threads.changed.notify_all()
        if batch.payloads:
            self._merged_types.add_fields({one.name: one.types.source for one in feeds})
        return RecordBatch(batch.payloads, {one.name: one.taken for one in feeds}, batch.ids, batch.records)

    def _next_feed(self) -> _Feed | None:
        """Prefer the source that holds the watermark, because the events of the others would only have to wait."""
        holder, now = self._source_status.watermark_holder, time.monotonic()
        lagging = next((feed for feed in self._feeds if holder in feed.unread_partitions), None)
        ready = [
            feed
            for feed in self._feeds
            if feed.ready is not None
            and (lagging in (None, feed) or not feed.has_records or now - feed.taken_at >= MAX_PAUSE_S)
        ]
        return min(ready, key=lambda feed: feed.taken_at, default=None)

    def partitions(self, now: CaughtUp) -> dict[Any, CaughtUp | None]:
        """Internal: return `SourceStatus.partitions`, given the number of messages so far and the time."""
        partitions: dict[Any, CaughtUp | None] = {}
        live_at = max((feed.delivered_at for feed in self._feeds if not feed.is_finite), default=-inf)
        for feed in self._feeds:
            partitions |= feed.partitions(now, live_at)
        return partitions

    def ack(self, position: Any) -> None:
        """Internal: have each source's thread acknowledge its position."""
        with self._threads.changed:
            for feed in self._feeds:
                feed.ackable = _Place(*position[feed.name]).position
            self._threads.changed.notify_all()

    def close(self) -> None:
        """Internal: have each source's thread close its source."""
        with self._threads.changed:
            for feed in self._feeds:
                feed.is_closing = True
            self._threads.changed.notify_all()


class _Place(NamedTuple):
    """How far one source has been read. The journal stores it as an array."""

    position: Any = None
    record_count: int = 0
    source_id: str = ""
    is_finished: bool = False


class _Feed:
    """One source of a merge. `run` is its thread, and the other methods are for the reader's."""

    def __init__(
        self, threads: JobThreads, prefix: str, name: str, source: Source, place: _Place, job: JobContext, index: int
    ) -> None:
        self._job_journal, own_journal = job.source_journal, None
        self._writes: list[Callable[[Transaction], None]] = []
        """The writes that the source wants to have committed with the batch that is ready."""
        if self._job_journal is not None and is_incremental(source):
            own_journal = self._job_journal._replace(commit_with_batch=self._writes.append, source_index=index)
            place = place._replace(is_finished=False)
        self.name, self.taken, self.taken_at = name, place, -inf
        self.ready: RecordBatch | Exception | None = None
        """The next batch, whose position is a `_Place`."""
        self.ackable: Any = None
        self.is_closing = self.is_stream = False
        self._threads = threads
        self._prefix = prefix
        self._source = source
        self._place = place
        assert job.types is not None, "a named job has types"
        self._merged_types = job.types
        self.types = self._merged_types.of_field(name)
        self._job = job._replace(types=self.types, source_journal=own_journal)
        self._acked: Any = None
        self._partitions: dict[Any, CaughtUp | None] = {(name, None): None}
        self._unnoted: RecordBatch | None = None
        self.is_finite = isinstance(source, SequenceSource | FileConnector)
        self.delivered_at = time.monotonic()
        self._read_timer = ReadTimer()

    @property
    def has_records(self) -> bool:
        return isinstance(self.ready, RecordBatch) and len(self.ready.payloads) > 0

    @property
    def unread_partitions(self) -> list[Any]:
        """The partitions that were not read to their end, or have records in the batch that is waiting."""
        unread = [key for key, caught_up in self._partitions.items() if caught_up is None]
        waiting = self._partitions_in(self.ready) if isinstance(self.ready, RecordBatch) else set()
        return [*unread, *waiting.intersection(self._partitions)]

    def _partitions_in(self, batch: RecordBatch) -> set[Any]:
        return {(self.name, record.partition) for record in batch.records.values()}

    def take(self) -> RecordBatch:
        if isinstance(self.ready, Exception):
            raise self.ready
        assert self.ready is not None, "the batch is ready"
        while self._writes and self._job_journal is not None:
            self._job_journal.commit_with_batch(self._writes.pop(0))
        batch = self._unnoted = self.ready
        self.ready, self.taken, self.taken_at = None, batch.position, time.monotonic()
        if batch.payloads:
            self.delivered_at = self.taken_at
        return batch

    def partitions(self, now: CaughtUp, live_at: float) -> dict[Any, CaughtUp | None]:
        batch, self._unnoted, known = self._unnoted, None, self._partitions
        if self.taken.is_finished:
            finished = now._replace(since=-inf)
            self._partitions = {key: old if old and old.since == -inf else finished for key, old in known.items()}
        elif batch is not None:
            active = self._partitions_in(batch)
            are_at_end = {(self.name, partition): is_at_end for partition, is_at_end in self._ends_in(batch).items()}
            self._partitions = {key: old for key, old in known.items() if key[1] is not None} | {
                key: (key not in active and known.get(key) or now) if is_at_end else None
                for key, is_at_end in are_at_end.items()
            }
        states = self._partitions | dict.fromkeys(self.unread_partitions)  # a source that is paused is not idle
        since = self.delivered_at if isinstance(self._source, IterableSource) else self._read_timer.stalled_since()
        if since is None or self.taken.is_finished:
            return states
        is_overdue = now.since - since >= MAX_STALL_S or live_at - since >= MAX_STALL_BESIDE_LIVE_S
        if (self.name, None) not in states:
            return states if now.since - since >= MAX_STALL_S else dict.fromkeys(states)
        return {key: state and state._replace(is_presumed=True, is_overdue=is_overdue) for key, state in states.items()}

    def _ends_in(self, batch: RecordBatch) -> dict[Any, bool]:
        """Return whether each partition has been read to its end. Of several files, the last holds the watermark."""
        if isinstance(self._source, FileConnector):
            return {self._source.last_file: False}
        named = {record.partition: True for record in batch.records.values() if record.partition is not None}
        if named or batch.partitions or (self.name, None) not in self._partitions:
            return named | dict(batch.partitions)
        return {None: not batch.payloads}

    # -- the source's thread ------------------------------------------------------------------------------------------

    def run(self) -> None:
        source = self._source
        empty_reads = 0
        if isinstance(source, IterableSource):
            source.start(self._threads, self._place.position, self._place.is_finished)
        hooks_of(source).open(self._job)
        with closing(hooks_of(source)):
            while True:
                self._threads.wait(lambda: self._is_interrupted() or self._can_read())
                is_last = self.is_closing  # read first, because the last acknowledgement comes before it
                if self.ackable != self._acked:
                    self._acked = self.ackable
                    source.ack(self._acked)
                if is_last:
                    return
                if self._can_read():
                    empty_reads = 0 if self._fetch() else empty_reads + 1
                if empty_reads:
                    self._threads.wait(self._is_interrupted, EMPTY_READ_BACKOFF.delay_ns(empty_reads) / 1e9)

    def _is_interrupted(self) -> bool:
        return self.is_closing or self.ackable != self._acked

    def _can_read(self) -> bool:
        return self.ready is None and not (self._place.is_finished or self._threads.pending_opens)

    def _fetch(self) -> bool:
        """Make the next batch ready. Returns False if the source had nothing new."""
        before = self._place
        ready: RecordBatch | Exception
        self._read_timer.on_start()
        try:
            ready = self._read()
        except Exception as error:  # raised by `take`, after which the job finishes the records that it has
            ready = error
        self._read_timer.on_end(had_nothing=self._place == before)
        with self._threads.changed:
            self.ready = ready
            self._threads.changed.notify_all()
        self.is_stream |= self._place == before and not isinstance(self._source, IterableSource)
        return self._place != before

    def _read(self) -> RecordBatch:
        name, place = self.name, self._place
        batch = batch_of(self._source.read(place.position), place.position, type(self._source).__name__)
        if batch is None:
            self._place = place._replace(is_finished=True)
            return RecordBatch((), self._place)
        if place.source_id and batch.source_id not in ("", place.source_id):
            raise JobChanged(f"its source {name} was deleted and created again, so its position is void")
        stop = place.record_count + len(batch.payloads)
        self._place = _Place(batch.position, stop, batch.source_id or place.source_id)
        ids = batch.ids or [f"{self._prefix}{number}" for number in range(place.record_count, stop)]
        records = {0: NO_RECORD} | dict(batch.records) if batch.payloads else {}
        records = {index: replace(record, source=name) for index, record in records.items()}
        return RecordBatch(self._wrap(batch), self._place, [f"{name}:{id}" for id in ids], records, batch.partitions)

    def _wrap(self, batch: RecordBatch) -> list[bytes | Unreadable]:
        payloads, codes, reasons = encode_payloads(batch.payloads, PAYLOAD_CEILING_BYTES)
        if self._job.sinks:
            self.types.add_values([one.value if type(one) is Snapshot else one for one in batch.payloads])
        hint = (self._merged_types.payload() or {}).get(self.name)
        wrap = partial(_as_field, msgspec.json.encode(self.name), hint and hint.type)
        return [
            Unreadable(reasons[index], payload) if index in reasons else wrap(payload, code)
            for index, (payload, code) in enumerate(zip(payloads, codes, strict=True))
        ]


def _as_field(name: bytes, hint: ColumnType, payload: bytes, type_code: str) -> bytes | Unreadable:
    """Return a JSON object with one field. Unless the hint says otherwise, bytes are JSON if valid, or else text."""
    try:
        if type_code == BYTES and kind_of(hint) == "binary":
            return b"{%b:%b}" % (name, msgspec.json.encode(json_value(payload, hint)))
        if type_code != StringForm.TEXT and (type_code, hint) != (BYTES, "string"):
            with suppress(ValueError, RecursionError):
                return b"{%b:%b}" % (name, _check_json(payload))
        return b"{%b:%b}" % (name, msgspec.json.encode(payload.decode()))
    except ValueError:
        return Unreadable(
            f"the record is neither JSON nor text: give the field {name.decode()} the hint bytes", payload
        )

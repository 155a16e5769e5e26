"""The two rounds of a direct map-reduce, which pass their tables through files in the hidden directory.

Each split of the input is folded into tables, which are written by partition. Each split of the second round merges
some partitions of all tables in the order of the input. No process ever holds more than a part of the keys.
"""

from __future__ import annotations

import posixpath
from contextlib import suppress
from contextvars import copy_context
from copy import copy
from functools import partial
from hashlib import blake2b
from itertools import chain
from types import GeneratorType
from typing import Any, Callable, Iterable, Iterator

import msgspec

from palm.connectors.files.storage.concurrency import for_each
from palm.core.message import Failure, Status
from palm.core.reduction.folding import PartialResult, UserCodeError
from palm.core.reduction.keys import Key, encoding_and_identity
from palm.core.reduction.tables import Table
from palm.direct.messages import Answer, Failed, SplitRequest
from palm.direct.splits import FileRange, Slice, WrittenTable
from palm.direct.worker.bypass import Bypass
from palm.direct.worker.flat_functions import FlatFunction
from palm.direct.worker.outcomes import Block, Outcome
from palm.direct.worker.ranges import Rows
from palm.direct.worker.sink_files import FILE_BYTES, SinkFiles, file_id
from palm.errors import ConnectorError
from palm.named_jobs.jobs import OLD_OUTPUT_STAYS
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.pair_field import BadPair
from palm.runtime.logs.ring import RING
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.declarations.pair_hints import pair_codec_of
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.queues.map_encoding import refusal_for
from palm.runtime.user_code.queues.map_finishing import Finisher
from palm.runtime.user_code.queues.map_folding import MapFolding
from palm.wire.columns import Columns
from palm.wire.failure import encode_failure
from palm.wire.fold import decode_tables, encode_table, join_tables, split_partitions

TABLE_KEYS = 1 << 17
"""The number of keys at which a table is written, unless its values reach `FILE_BYTES` first."""

READ_AT_ONCE_BYTES = 16 << 20


class Shuffle(MapFolding):
    """Folds or merges one split. Its tables are in the hidden directory of `sink`."""

    def __init__(self, bypass: Bypass, name: str, sink: SinkFiles, answer: Answer, flat: FlatFunction | None) -> None:
        outcomes = bypass.instance.invoker.outcomes
        mapper = outcomes.function("map")
        function: Any = outcomes.function(name)  # it takes two values
        codec = pair_codec_of(mapper, function, name)
        max_bytes = outcomes.config.max_payload_bytes
        is_cancelled = partial(bypass.turn.message.is_cancelled, 0)
        super().__init__(mapper, function, codec, every=0, max_value_bytes=max_bytes, is_cancelled=is_cancelled)
        self._outcomes = outcomes
        self._mapper = mapper
        self._bypass = bypass
        self._name = name
        self._sink = sink
        self._answer = answer
        self._flat = flat
        finish = options_of(function).finish
        self._finisher = None if finish is None else Finisher(finish, codec, max_bytes)
        self._is_immutable = codec.is_plain and bytes not in codec.key.scalars | codec.value.scalars
        self._table = PartialResult(0)
        self._first_rows: Rows | None = None

    # -- the first round ----------------------------------------------------------------------------------------------

    def run_block(self, rows: Rows) -> list[Outcome]:
        """Map a block's rows, and fold their pairs into the table. Implements `Shortcut`."""
        self._first_rows = self._first_rows or rows
        call: Callable[[Any], Any] = self._mapper
        payloads: Iterable[Any] = rows.records
        if self._flat is not None and (objects := self._flat.payloads_of(rows)) is not None:
            call = self._flat.method
            payloads = objects
        map_slice = partial(self._map_slice, self._bypass.invocation_for(rows), call, enumerate(payloads))
        outcomes = self._bypass.run_in_slices(rows, len(rows.lines), map_slice)
        if len(self._table.values) >= TABLE_KEYS or self._table.size_bytes >= FILE_BYTES:
            self.flush()
        return outcomes

    def flush(self) -> None:
        """Write the table, and begin a new one."""
        if self._table.values:
            self._write_table()
        self._table = PartialResult(0)
        self._first_rows = None

    def _write_table(self) -> None:
        assert self._first_rows is not None, "the keys come from rows"
        parts = self._bypass.on_main_thread(self._encode_partitions)
        name = self._sink.write(lambda file: file.writelines(parts))
        slices = []
        start = 0
        for part in parts:
            slices.append(Slice(name, start, start + len(part), _digest(part)))
            start += len(part)
        self._answer.tables.append(WrittenTable(file_id(self._first_rows, len(self._answer.tables), name), slices))

    def _map_slice(
        self, invocation: Invocation, call: Callable[[Any], Any], items: Iterator[tuple[int, Any]], outcomes: list[Any]
    ) -> None:
        """Map rows until the slice is over. Immutable pairs are checked and folded together, which is much faster."""
        work = self._enter(invocation)
        bypass = self._bypass
        is_immutable = self._is_immutable
        begins = bypass.instance.invoker.context.begins
        batch = invocation.effect.batch
        cells: list[Any] = []
        ends: list[Any] = []
        for work.index, item in items:
            if begins is not None:
                begins(batch.header, batch.sequences[work.index], 1)
            is_unreadable = type(item) is Unreadable
            context = copy_context()
            try:
                is_interruptible = True  # see `signal_guard`
                pairs = [] if is_unreadable else context.run(call, item)
                pair = pairs[0] if type(pairs) is list and len(pairs) == 1 else None
                if is_immutable and type(pair) is tuple and len(pair) == 2:  # the usual case needs no call
                    cells += pair
                else:
                    cells += context.run(self._cells_of, pairs)
                is_interruptible = False
                ends.append(item if is_unreadable else len(cells))
            except KeyboardInterrupt:  # as in `MapFolding.add`
                raise
            except BaseException as error:  # anything else that user code raises fails the row
                is_interruptible = False  # noqa: F841  # read from the stack
                ends.append(self._map_failure(error))
            if bypass.is_slice_over:
                break
        outcomes += copy_context().run(self._fold_cells, cells, ends)

    def _cells_of(self, pairs: Any) -> list[Any]:
        """Return a row's immutable keys and values in turn. Any others are folded at once."""
        if self._is_immutable and type(pairs) in (list, GeneratorType):
            pairs = [pair if type(pair) is tuple else copy(pair) for pair in pairs]
            if all(type(pair) is tuple and len(pair) == 2 for pair in pairs):
                return [*chain(*pairs)]
        read = self._codec.read(pairs)
        if self._is_immutable:
            return [*chain(*zip(*read[:2], strict=True))]
        self._add_read(*read)
        return []

    def _fold_cells(self, cells: list[Any], ends: list[Any]) -> list[Any]:
        """Fold keys and values, and return the rows' outcomes. `ends` has the end of a row's cells, or its error."""
        codec = self._codec
        keys = cells[::2]
        values = cells[1::2]
        if set(map(type, ends)) == {int} and codec.key.is_plain(keys) and codec.value.is_plain(values):
            self._add_read(keys, values, codec.size_of(keys), len(msgspec.json.encode(values)))
            return [[]] * len(ends)
        start = 0
        for index, end in enumerate(ends):
            if type(end) is not int:
                continue
            stop = end // 2
            try:
                self._add_read(*codec.read(list(zip(keys[start:stop], values[start:stop], strict=True))))
                ends[index] = []
            except BadPair as error:
                ends[index] = self._map_failure(error)
            start = stop
        return ends

    def _add_read(self, keys: list[Any], values: list[Any], key_bytes: int, value_bytes: int) -> None:
        table = self._table
        old_keys = len(table.values)
        self._fold(table, keys, values, self._key_failed)
        new_keys = len(table.values) - old_keys
        table.size_bytes += value_bytes + key_bytes * new_keys // max(1, len(keys))

    def _encode_partitions(self) -> list[bytes]:
        table = self._table
        ranks = range(len(table.values))
        keys = list(table.values)
        values = list(table.values.values())
        if not table.failed and self._codec.has_plain(values):
            with suppress(OverflowError):
                return Columns(self._codec, keys, values, ranks).encode_partitions()
        return split_partitions(self._encoder.encode_pairs(table, ranks, self._key_failed))

    # -- the second round ---------------------------------------------------------------------------------------------

    def merged_blocks(self, request: SplitRequest) -> Iterator[Block]:
        """Yield the results of each of the split's partitions."""
        tables_by_partition = self._read_partitions(request)
        for partition in request.split.partitions:
            table = self._bypass.on_main_thread(partial(self._results_of, tables_by_partition.pop(0)))
            rows = Rows(
                range=FileRange(partition, name=b"", version="", stop_offset=0),
                lines=range(len(table.keys)),
                records=table.values,
                id_prefix=f"{request.prefix}reduced.{partition}.",
                mark=None,
                offsets=(0, 0),
                runs_to_end=True,
            )
            outcomes: list[Outcome] = []
            for value, has_failed in zip(table.values, table.failed, strict=True):
                outcomes.append(Failed(Status.FAILED, value) if has_failed else value)
            yield Block(rows, outcomes)

    def _read_partitions(self, request: SplitRequest) -> list[list[bytes]]:
        """Return the encoded tables of each partition. They are merged on the way if that can save memory."""
        tables: list[list[bytes]] = [[] for _ in request.split.partitions]
        sizes = [0] * len(tables)
        for parts in self._read_tables(request.slices):
            for index, part in enumerate(parts):
                tables[index].append(part)
                sizes[index] += len(part)
                if sizes[index] >= FILE_BYTES + 2 * len(tables[index][0]):
                    merged = self._bypass.on_main_thread(partial(self._merge, tables[index]))
                    tables[index] = [merged if isinstance(merged, bytes) else encode_table(merged)]
                    sizes[index] = len(tables[index][0])
        return tables

    def _read_tables(self, tables: list[list[Slice]]) -> Iterator[list[bytes]]:
        """Yield the partitions of each table. From a bucket, up to `READ_AT_ONCE_BYTES` are downloaded together."""
        location = self._sink.location
        largest_bytes = max((slices[-1].stop - slices[0].start for slices in tables), default=0)
        count = max(1, READ_AT_ONCE_BYTES // max(1, largest_bytes)) if location.has_buckets else 1
        for first in range(0, len(tables), count):
            yield from for_each(location, self._read, tables[first : first + count])

    def _read(self, slices: list[Slice]) -> list[bytes]:
        """Read adjacent partitions of a table. They may be pickled, so nothing is decoded that has been changed."""
        location = self._sink.location
        path = f"{location.root}{self._sink.target.scratch}/{posixpath.basename(slices[0].name)}"
        start = slices[0].start
        stop = slices[-1].stop
        data = location.fs.cat_file(path, start=start, end=stop) if start < stop else b""
        parts = []
        for table_slice in slices:
            part = data[table_slice.start - start : table_slice.stop - start]
            if _digest(part) != table_slice.digest:
                raise ConnectorError(
                    f"the table {path} has changed since a worker wrote it: delete the job, and run it again. "
                    f"{OLD_OUTPUT_STAYS}"
                )
            parts.append(part)
        return parts

    def _merge(self, tables: list[bytes]) -> Table | bytes:
        self._enter(self._bypass.turn.message)
        if not any(tables):
            return Table()
        return copy_context().run(self.merge, join_tables(tables), self._key_failed)

    def _results_of(self, tables: list[bytes]) -> Table:
        merged = self._merge(tables)
        table = decode_tables(merged) if isinstance(merged, bytes) else merged
        if self._finisher is None:
            return table
        return copy_context().run(self._finisher.finish_table, table, self._key_failed).rows()

    # -- both ---------------------------------------------------------------------------------------------------------

    def _enter(self, invocation: Invocation) -> Work:
        work = Work(invocation.effect.batch, None, self._outcomes.now, invocation=invocation)
        CURRENT.set(work)
        RING.set(self._bypass.instance.ring)
        return work

    def _map_failure(self, error: BaseException) -> Failure:
        return self._outcomes.exception_failure("map", refusal_for(error), 1)

    def _key_failed(self, user_error: UserCodeError, key: Key) -> bytes:
        failure = self._outcomes.exception_failure(self._name, user_error.error, 1)
        return encode_failure(failure._replace(text=f"key {encoding_and_identity(key)[0]!r:.200}: {failure.text}"))


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=16).digest()

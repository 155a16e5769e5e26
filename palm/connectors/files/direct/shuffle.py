"""The two rounds of a direct map-reduce, which pass their tables through files in the hidden directory.

Each split of the input is folded into tables, which are written by partition. Each split of the second round merges
some partitions of all tables in the order of the input. No process ever holds more than a part of the keys.
"""

from __future__ import annotations

from contextlib import suppress
from contextvars import copy_context
from copy import copy
from functools import partial
from hashlib import blake2b
from itertools import accumulate, chain, pairwise
from types import GeneratorType
from typing import Any, Callable, Iterator

import msgspec

from palm.connectors.files.direct.calls import Block, Calls, Outcome
from palm.connectors.files.direct.flat_rows import FlatFunction
from palm.connectors.files.direct.outputs import FILE_BYTES, SinkFiles, file_id
from palm.connectors.files.direct.ranges import Rows
from palm.connectors.files.direct.splits import Answer, Failed, FileRange, Request, Slice, WrittenTable
from palm.core.message import Failure, Status
from palm.core.reduction.folding import PartialResult, UserCodeError
from palm.core.reduction.keys import Key, encoding_and_identity
from palm.core.reduction.tables import Table
from palm.errors import ConnectorError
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


class Shuffle(MapFolding):
    """Folds or merges one split. Its tables are in the hidden directory of `sink`."""

    def __init__(self, calls: Calls, name: str, sink: SinkFiles, answer: Answer, flat: FlatFunction | None) -> None:
        self._outcomes = outcomes = calls.instance.invoker.outcomes
        self._mapper = outcomes.function("map")
        function: Any = outcomes.function(name)  # it takes two values
        codec, limit = pair_codec_of(self._mapper, function, name), outcomes.config.max_payload_bytes
        is_cancelled = partial(calls.split.is_cancelled, 0)
        super().__init__(self._mapper, function, codec, every=0, max_value_bytes=limit, is_cancelled=is_cancelled)
        self._calls, self._name, self._sink, self._answer, self._flat = calls, name, sink, answer, flat
        finish = options_of(function).finish
        self._finisher = None if finish is None else Finisher(finish, codec, limit)
        self._is_immutable = codec.is_plain and bytes not in codec.key.scalars | codec.value.scalars
        self._table = PartialResult(0)
        self._first_rows: Rows | None = None

    # -- the first round ----------------------------------------------------------------------------------------------

    def run_block(self, rows: Rows) -> list[Outcome]:
        self._first_rows = self._first_rows or rows
        payloads = None if self._flat is None else self._flat.payloads_of(rows)
        call: Callable[[Any], Any] = self._mapper if payloads is None or self._flat is None else self._flat.method
        items = enumerate(rows.records if payloads is None else payloads)
        map_some = partial(self._map_some, self._calls.invocation_for(rows), call, items)
        outcomes = self._calls.run_in_slices(rows, map_some)
        if len(self._table.values) >= TABLE_KEYS or self._table.size_bytes >= FILE_BYTES:
            self.flush()
        return outcomes

    def flush(self) -> None:
        if self._table.values:
            assert self._first_rows is not None, "the keys come from rows"
            parts = self._calls.on_main_thread(self._encode_partitions)
            name = self._sink.write(lambda file: file.writelines(parts))
            bounds = pairwise(accumulate(map(len, parts), initial=0))
            slices = [
                Slice(name, start, stop, _digest(part)) for (start, stop), part in zip(bounds, parts, strict=True)
            ]
            self._answer.tables.append(WrittenTable(file_id(self._first_rows, len(self._answer.tables), name), slices))
        self._table, self._first_rows = PartialResult(0), None

    def _map_some(
        self, invocation: Invocation, call: Callable[[Any], Any], items: Iterator[tuple[int, Any]], outcomes: list[Any]
    ) -> None:
        """Map rows until the slice is over. Immutable pairs are checked and folded together, which is much faster."""
        work, first, calls, is_immutable = self._enter(invocation), len(outcomes), self._calls, self._is_immutable
        begins, batch = calls.instance.invoker.context.begins, invocation.effect.batch
        cells: list[Any] = []
        for work.index, item in items:
            if begins is not None:
                begins(batch.header, batch.sequences[work.index], 1)
            context = copy_context()
            try:
                is_interruptible = True  # see `signal_guard`
                pairs = [] if (is_unreadable := type(item) is Unreadable) else context.run(call, item)
                if is_immutable and type(pairs) is list and len(pairs) == 1 and type(pair := pairs[0]) is tuple:
                    cells += pair if len(pair) == 2 else self._cells_of(pairs)
                else:
                    cells += context.run(self._cells_of, pairs)
                is_interruptible = False
                outcomes.append(item if is_unreadable else len(cells))
            except KeyboardInterrupt:  # as in `MapFolding.add`
                raise
            except BaseException as error:  # anything else that user code raises fails the row
                is_interruptible = False  # noqa: F841  # read from the stack
                outcomes.append(self._map_failure(error))
            if calls.is_slice_over:
                break
        outcomes[first:] = copy_context().run(self._fold_cells, cells, outcomes[first:])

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
        codec, keys, values = self._codec, cells[::2], cells[1::2]
        if set(map(type, ends)) == {int} and codec.key.is_plain(keys) and codec.value.is_plain(values):
            self._add_read(keys, values, codec.size_of(keys), len(msgspec.json.encode(values)))
            return [[]] * len(ends)
        start = 0
        for index, end in enumerate(ends):
            if type(end) is int:
                try:
                    self._add_read(
                        *codec.read(list(zip(keys[start : end // 2], values[start : end // 2], strict=True)))
                    )
                    ends[index] = []
                except BadPair as error:
                    ends[index] = self._map_failure(error)
                start = end // 2
        return ends

    def _add_read(self, keys: list[Any], values: list[Any], key_bytes: int, value_bytes: int) -> None:
        table, count = self._table, len(self._table.values)
        self._fold(table, keys, values, self._key_failed)
        table.size_bytes += value_bytes + key_bytes * (len(table.values) - count) // (len(keys) or 1)

    def _encode_partitions(self) -> list[bytes]:
        table, ranks = self._table, range(len(self._table.values))
        keys, values = list(table.values), list(table.values.values())
        if not table.failed and self._codec.has_plain(values):
            with suppress(OverflowError):
                return Columns(self._codec, keys, values, ranks).encode_partitions()
        return split_partitions(self._encoder.encode_pairs(table, ranks, self._key_failed))

    # -- the second round ---------------------------------------------------------------------------------------------

    def merged_blocks(self, request: Request) -> Iterator[Block]:
        """Yield the results of each of the split's partitions."""
        tables: list[list[bytes]] = [[] for _ in request.split.partitions]
        sizes = [0] * len(tables)
        for slices in request.slices:
            for index, part in enumerate(self._read(slices)):
                tables[index].append(part)
                sizes[index] += len(part)
                if sizes[index] >= FILE_BYTES + 2 * len(tables[index][0]):
                    merged = self._calls.on_main_thread(partial(self._merge, tables[index]))
                    tables[index] = [merged if isinstance(merged, bytes) else encode_table(merged)]
                    sizes[index] = len(tables[index][0])
        for partition in request.split.partitions:
            table = self._calls.on_main_thread(partial(self._results_of, tables.pop(0)))
            lines, prefix = range(len(table.keys)), f"{request.prefix}reduced.{partition}."
            rows = Rows(FileRange(partition, b"", "", 0), lines, table.values, prefix, None, (0, 0), True)
            ends = zip(table.values, table.failed, strict=True)
            yield rows, [Failed(Status.FAILED, value) if has_failed else value for value, has_failed in ends]

    def _read(self, slices: list[Slice]) -> list[bytes]:
        """Read adjacent partitions of a table. They may be pickled, so nothing is decoded that has been changed."""
        location, name, start = self._sink.location, slices[0].name, slices[0].start
        path = f"{location.root}{self._sink.target.scratch}/{name.rpartition('/')[2]}"
        data = location.fs.cat_file(path, start=start, end=slices[-1].stop) if start < slices[-1].stop else b""
        parts = [data[one.start - start : one.stop - start] for one in slices]
        if [one.digest for one in slices] != list(map(_digest, parts)):
            raise ConnectorError(
                f"the table {path} has changed since a worker wrote it: delete the job, and run it again"
            )
        return parts

    def _merge(self, tables: list[bytes]) -> Table | bytes:
        self._enter(self._calls.split)
        return copy_context().run(self.merge, join_tables(tables), self._key_failed) if any(tables) else Table()

    def _results_of(self, tables: list[bytes]) -> Table:
        merged = self._merge(tables)
        table = decode_tables(merged) if isinstance(merged, bytes) else merged
        return (
            table
            if self._finisher is None
            else copy_context().run(self._finisher.finish_table, table, self._key_failed)
        )

    # -- both ---------------------------------------------------------------------------------------------------------

    def _enter(self, invocation: Invocation) -> Work:
        CURRENT.set(work := Work(invocation.effect.batch, None, self._outcomes.now, invocation=invocation))
        RING.set(self._calls.instance.ring)
        return work

    def _map_failure(self, error: BaseException) -> Failure:
        return self._outcomes.exception_failure("map", refusal_for(error), 1)

    def _key_failed(self, user_error: UserCodeError, key: Key) -> bytes:
        failure = self._outcomes.exception_failure(self._name, user_error.error, 1)
        return encode_failure(failure._replace(text=f"key {encoding_and_identity(key)[0]!r:.200}: {failure.text}"))


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=16).digest()

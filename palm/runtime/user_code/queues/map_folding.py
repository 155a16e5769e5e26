"""Maps messages to pairs and folds the pairs as Python objects, for a `MapReduceServer`.

A reduction must give the same result wherever its tables are cut, so the reduce function must not be able to tell a
value that has stayed in memory from one that has been in a table. Each mutable value is therefore copied through its
codec when `map` produces it. From then on only the fold refers to it, and the function may change it in place.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress, islice, repeat
from operator import floordiv, not_
from sys import getrefcount
from typing import Any, get_args

from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.core.reduction.folding import MAX_KEYS, MAX_SPAN, PartialResult, UserCodeError, start_merging
from palm.core.reduction.tables import Table
from palm.errors import BadFrame
from palm.payloads.pair_field import PairField
from palm.payloads.pairs import PairCodec
from palm.runtime.user_code.queues.map_encoding import KeyFailed, TableEncoder, refusal_for
from palm.wire.columns import Ranks, decode_columns, has_columns
from palm.wire.fold import decode_tables

MAX_TABLE_BYTES = PAYLOAD_CEILING_BYTES * 7 // 8
"""The limit on a table's estimated size. The rest of a message is left for values that grow as they are combined."""

_MISSING = object()

Function = Callable[[Any, Any], Any]


class MapFolding:
    """Combines messages, added in order of sequence number, into as few partial results as possible.

    A new partial result is started after a gap in the sequence numbers, at each multiple of `every`, and when a table
    might no longer fit in a message.
    """

    def __init__(
        self,
        mapper: Callable[[bytes], Any],
        function: Function,
        codec: PairCodec,
        *,
        every: int,
        max_value_bytes: int,
        is_cancelled: Callable[[], bool],
    ) -> None:
        self.partials: list[PartialResult] = []
        self._map = mapper
        self._function = with_checked_results(function, codec.value)
        self._codec = codec
        self._every = every
        self._encoder = TableEncoder(codec, max_value_bytes)
        self._is_cancelled = is_cancelled

    def add(self, sequence: int, payloads: Sequence[bytes], failed: KeyFailed) -> None:
        """Add all payloads of a message. Raises `UserCodeError`, and adds none of them, if `map` fails."""
        try:
            is_interruptible = True  # see `signal_guard`
            read = self._codec.read(self._map(payloads[0])) if len(payloads) == 1 else self._read_each(payloads)
            is_interruptible = False  # noqa: F841  # read from the stack
        except KeyboardInterrupt:  # Ctrl-C is not a failure of the message
            raise
        except BaseException as error:  # anything else that user code raises fails the message
            raise UserCodeError(None, refusal_for(error)) from error
        keys, values, key_bytes, value_bytes = read
        partial = self._partial_for(sequence, len(keys), key_bytes + value_bytes)
        key_count = len(partial.values)
        self._fold(partial, keys, values, failed)
        new_count = len(partial.values) - key_count
        if new_count == len(keys):
            partial.size_bytes += key_bytes
        elif new_count:
            partial.size_bytes += self._codec.size_of(list(islice(reversed(partial.values), new_count)))
        partial.size_bytes += value_bytes
        partial.count += 1
        partial.encoded = None

    def _read_each(self, payloads: Sequence[bytes]) -> tuple[list[Any], list[Any], int, int]:
        """Map the parts of a message, and join what `PairCodec.read` returns for them."""
        keys: list[Any] = []
        values: list[Any] = []
        key_bytes = value_bytes = 0
        for payload in payloads:
            more_keys, more_values, more_key_bytes, more_value_bytes = self._codec.read(self._map(payload))
            keys += more_keys
            values += more_values
            key_bytes += more_key_bytes
            value_bytes += more_value_bytes
        return keys, values, key_bytes, value_bytes

    def _partial_for(self, sequence: int, key_count: int, size_bytes: int) -> PartialResult:
        if self.partials:
            last = self.partials[-1]
            is_next = sequence == last.first + last.count and not (self._every and sequence % self._every == 0)
            has_room = len(last.values) + key_count <= MAX_KEYS and last.size_bytes + size_bytes <= MAX_TABLE_BYTES
            if is_next and has_room and last.count < MAX_SPAN:
                return last
        self.partials.append(PartialResult(sequence))
        return self.partials[-1]

    def _fold(self, partial: PartialResult, keys: list[Any], values: list[Any], failed: KeyFailed) -> None:
        table, function, missing = partial.values, self._function, _MISSING
        pairs = zip(keys, values)  # noqa: B905  # `strict` takes as long as folding a pair
        for key, value in pairs:
            if (before := table.get(key, missing)) is not missing:
                try:
                    is_interruptible = True  # see `signal_guard`
                    combined = function(before, value)
                    table[key] = combined if type(combined) is type(value) else self._codec.value.copy(combined)
                    is_interruptible = False
                except KeyboardInterrupt:  # as in `add`
                    raise
                except BaseException as error:  # fails the key, and no message
                    is_interruptible = False  # noqa: F841  # read from the stack
                    if key not in partial.failed:
                        [encoded_key], _ = self._codec.table_keys([key])
                        partial.failed[key] = failed(UserCodeError(encoded_key, refusal_for(error)), encoded_key)
                        # Counted twice, to leave room for the next message's errors, which cannot be estimated.
                        partial.size_bytes += 2 * len(partial.failed[key])
                    if self._is_cancelled():  # further calls would count as clean-up, and run to their end
                        skipped = dict(pairs)
                        table.update(skipped)
                        partial.failed.update(dict.fromkeys(skipped, partial.failed[key]))
            else:
                table[key] = value

    def encode_partials(self, failed: KeyFailed, *, as_columns: bool) -> None:
        """Set `encoded` in each partial result. The codecs may call user code, so this runs on the user's thread."""
        for partial in self.partials:
            ranks = _ranks(partial.first * MAX_KEYS, partial)  # below those of any later message
            if partial.encoded is None and as_columns:
                partial.encoded = self._encoder.encode_columns(partial, ranks, may_partition=True)
            if partial.encoded is None:
                partial.encoded = self._encoder.encode_pairs(partial, ranks, failed)

    def merge(self, tables: bytes, failed: KeyFailed) -> Table | bytes:
        """Merge concatenated tables into one. The result is already encoded if it has columns."""
        merged = self._merge_columns(tables, failed) if has_columns(tables) else None
        if merged is None:
            return self._merge_pairs(decode_tables(tables), failed)
        if encoded := self._encoder.encode_columns(*merged, may_partition=False):
            return encoded
        return self._encoder.with_encoded_pairs(*self._encoder.table_of(*merged), failed)

    def _merge_columns(self, tables: bytes, failed: KeyFailed) -> tuple[PartialResult, Ranks] | None:
        """Return None if a table has other types than this worker's hints, as it may during an upgrade."""
        merged, first_rank = PartialResult(0), None
        for _, keys, values, ranks in decode_columns(tables):
            if not (self._codec.key.is_plain(keys[:1]) and self._codec.has_plain(values[:1])):
                return None
            if not merged.values and isinstance(ranks, range):  # whole tables, whose keys can be numbered again
                first_rank = ranks.start
            if first_rank is None:
                merged.firsts += compress(ranks, map(not_, map(merged.values.__contains__, keys)))
            if merged.values:
                self._fold(merged, keys, values, failed)
            else:
                merged.values = dict(zip(keys, values, strict=True))
        if first_rank is not None:
            return merged, _ranks(first_rank, merged)
        if len(merged.firsts) != len(merged.values):
            raise BadFrame("a partial result has a key twice")
        return merged, merged.firsts

    def _merge_pairs(self, tables: Table, failed: KeyFailed) -> Table:
        """Merge like `fold_tables`. A key with a single entry is not even decoded."""
        if any(map(self._codec.has_other_key_type, _sample_pairs(tables))):
            raise BadFrame("cannot merge a partial result, because the type hint of its keys has changed")
        is_earliest, later_entries = start_merging(tables)
        keys, values = self._combine(tables, later_entries, failed)
        encoded_keys = list(map(tables.keys.__getitem__, values))
        combined = Table(encoded_keys, list(values.values()), failed=list(map(tables.failed.__getitem__, values)))
        combined = self._encoder.with_encoded_pairs(combined, keys, failed)
        for target, pair, is_refused in zip(values, combined.values, combined.failed, strict=True):
            if not tables.failed[target]:
                tables.values[target], tables.failed[target] = pair, is_refused
        return tables.compress(is_earliest)

    def _combine(
        self, tables: Table, later_entries: Iterator[tuple[int, bytes]], failed: KeyFailed
    ) -> tuple[list[Any], dict[int, Any]]:
        """Return the repeated keys, and their combined values by target. Failures are recorded in `tables`."""
        function, decode, has_failed = self._function, self._codec.decode, tables.failed
        keys: list[Any] = []
        values: dict[int, Any] = {}
        for target, pair in later_entries:
            if has_failed[target]:
                continue
            try:
                _, value = decode(pair)
                if target not in values:  # keep the first of equal keys, such as 1 and 1.0, as `_fold` does
                    key, values[target] = decode(tables.values[target])
                    keys.append(key)
            except Exception as error:  # a type's own validators can raise anything
                raise BadFrame(f"a partial result does not have the types of this worker's hints: {error}") from error
            try:
                is_interruptible = True  # see `signal_guard`
                combined = function(values[target], value)
                values[target] = combined if type(combined) is type(value) else self._codec.value.copy(combined)
                is_interruptible = False
            except KeyboardInterrupt:  # as in `add`
                raise
            except BaseException as error:  # as in `_fold`
                is_interruptible = False  # noqa: F841  # read from the stack
                encoded_key = tables.keys[target]
                tables.values[target] = failed(UserCodeError(encoded_key, refusal_for(error)), encoded_key)
                has_failed[target] = True
        return keys, values


def _ranks(first_rank: int, partial: PartialResult) -> range:
    """Number the keys in the order of the dict, which is the order in which they were first produced."""
    return range(first_rank, first_rank + len(partial.values))


def _sample_pairs(tables: Table) -> Iterable[bytes]:
    """Return one encoded pair from each of the concatenated tables. A key's rank shows which table it came from."""
    first_messages = map(floordiv, tables.firsts, repeat(MAX_KEYS))
    shows_type = map(all, zip(tables.keys, map(not_, tables.failed), strict=True))  # an empty key fits bytes and str
    return dict(compress(zip(first_messages, tables.values, strict=True), shows_type)).values()


def with_checked_results(function: Function, field: PairField) -> Function:
    """Wrap a reduce function so that its result is copied if it might differ from its copy, or change later.

    Copying every result would make appending to a list quadratic. The caller checks the type of the result itself.
    """

    def combine_objects(left: Any, right: Any) -> Any:
        value, unshared = function(left, right), object()
        is_own = value is left or value is right or getrefcount(value) == getrefcount(unshared)  # not from a cache
        return value if is_own else field.copy(value)

    def combine_tuples(left: Any, right: Any) -> Any:
        value = function(left, right)
        is_exact = type(value) is tuple and tuple(map(type, value)) == item_hints  # never true if tuples are nested
        return value if is_exact else field.to_plain([value], was_yielded=False)[0]

    if not field.scalars:
        return combine_objects
    return combine_tuples if (item_hints := get_args(field.hint)) else function

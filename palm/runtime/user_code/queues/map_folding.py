"""Maps messages to pairs and folds the pairs as Python objects, for a `MapReduceServer`.

A reduction must give the same result wherever its tables are cut, so the reduce function must not be able to tell a
value that has stayed in memory from one that has been in a table. Each mutable value is therefore copied through its
codec when `map` produces it. From then on only the fold refers to it, and the function may change it in place. A value
that differs from its copy raises `BadPair`, unless it was pickled. The reduce function's result is copied only if a
type changes or something else refers to it, and is checked when its table is encoded.

A worker does two things with a table. `add` and `encode_partials` build one from messages, and `merge` combines those
that other workers have built. If `map` raises, its message fails. If the reduce function raises, only its key fails,
because either argument may be the bad one.

The loops run once for each pair, so they call the reduce function directly, and leave only failures to helpers.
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
from palm.payloads.pairs import MappedPairs, PairCodec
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
            mapped = self._codec.read(self._map(payloads[0])) if len(payloads) == 1 else self._map_parts(payloads)
            is_interruptible = False  # noqa: F841  # read from the stack
        except KeyboardInterrupt:  # Ctrl-C is not a failure of the message
            raise
        except BaseException as error:  # anything else that user code raises fails the message
            raise UserCodeError(None, refusal_for(error)) from error

        keys, values, key_bytes, value_bytes = mapped
        partial = self._partial_for(sequence, len(keys), key_bytes + value_bytes)
        count_before = len(partial.values)
        self._fold(partial, keys, values, failed)

        # Every value may make the table grow, but a key does so only the first time.
        partial.size_bytes += value_bytes
        new_count = len(partial.values) - count_before
        if new_count == len(keys):
            partial.size_bytes += key_bytes
        elif new_count:
            new_keys = list(islice(reversed(partial.values), new_count))  # a dict adds them at its end
            partial.size_bytes += self._codec.size_of(new_keys)
        partial.count += 1
        partial.encoded = None

    def _map_parts(self, payloads: Sequence[bytes]) -> MappedPairs:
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
        """Return the partial result for a message's pairs, which is the latest one if it can take them."""
        starts_group = self._every and sequence % self._every == 0
        if self.partials and not starts_group:
            last = self.partials[-1]
            is_next = sequence == last.first + last.count
            has_room = len(last.values) + key_count <= MAX_KEYS and last.size_bytes + size_bytes <= MAX_TABLE_BYTES
            if is_next and has_room and last.count < MAX_SPAN:
                return last
        self.partials.append(PartialResult(sequence))
        return self.partials[-1]

    def _fold(self, partial: PartialResult, keys: list[Any], values: list[Any], failed: KeyFailed) -> None:
        """Combine each value with the one that the table already has for its key."""
        table, function, missing = partial.values, self._function, _MISSING
        pairs = zip(keys, values)  # noqa: B905  # `strict` takes as long as folding a pair
        for key, value in pairs:
            if (before := table.get(key, missing)) is missing:
                table[key] = value
                continue
            try:
                is_interruptible = True  # see `signal_guard`
                combined = function(before, value)
                table[key] = combined if type(combined) is type(value) else self._codec.value.copy(combined)
                is_interruptible = False
            except KeyboardInterrupt:  # as in `add`
                raise
            except BaseException as error:  # fails the key, and no message
                is_interruptible = False  # noqa: F841  # read from the stack
                self._fail_key(partial, key, error, failed)
                if self._is_cancelled():  # further calls would count as clean-up, and run to their end
                    skipped = dict(pairs)  # ends the loop
                    table.update(skipped)
                    partial.failed.update(dict.fromkeys(skipped, partial.failed[key]))

    def _fail_key(self, partial: PartialResult, key: Any, error: BaseException, failed: KeyFailed) -> None:
        if key in partial.failed:  # the first error stands
            return
        [encoded_key], _ = self._codec.table_keys([key])
        partial.failed[key] = failed(UserCodeError(encoded_key, refusal_for(error)), encoded_key)
        # Counted twice, to leave room for the next message's errors, which cannot be estimated.
        partial.size_bytes += 2 * len(partial.failed[key])

    def encode_partials(self, failed: KeyFailed, *, as_columns: bool) -> None:
        """Set `encoded` in each partial result. The codecs may call user code, so this runs on the user's thread."""
        for partial in self.partials:
            ranks = _ranks(partial.first * MAX_KEYS, partial)  # below those of any later message
            if partial.encoded is None and as_columns:
                partial.encoded = self._encoder.encode_columns(partial, ranks, may_partition=True)
            if partial.encoded is None:
                partial.encoded = self._encoder.encode_pairs(partial, ranks, failed)

    # -- merging ------------------------------------------------------------------------------------------------------

    def merge(self, tables: bytes, failed: KeyFailed) -> Table | bytes:
        """Merge concatenated tables into one. The result is already encoded if it has columns."""
        merged = self._merge_columns(tables, failed) if has_columns(tables) else None
        if merged is None:
            return self._merge_pairs(decode_tables(tables), failed)
        partial, ranks = merged
        if encoded := self._encoder.encode_columns(partial, ranks, may_partition=False):
            return encoded
        table, keys = self._encoder.table_of(partial, ranks)
        return self._encoder.with_encoded_pairs(table, keys, failed)

    def _merge_columns(self, tables: bytes, failed: KeyFailed) -> tuple[PartialResult, Ranks] | None:
        """Return None if a table has other types than this worker's hints, as it may during an upgrade.

        The keys of whole tables are numbered again, from the first table's first rank. Those of a partition keep their
        ranks, which must still sort among the keys of the other partitions.
        """
        merged = PartialResult(0)
        first_rank = None
        for _, keys, values, ranks in decode_columns(tables):
            has_own_types = self._codec.key.is_plain(keys[:1]) and self._codec.has_plain(values[:1])
            if not has_own_types:
                return None
            is_first_table = not merged.values
            if is_first_table and isinstance(ranks, range):
                first_rank = ranks.start
            if first_rank is None:
                is_new_key = map(not_, map(merged.values.__contains__, keys))
                merged.firsts += compress(ranks, is_new_key)
            if is_first_table:
                merged.values = dict(zip(keys, values, strict=True))
            else:
                self._fold(merged, keys, values, failed)
        if first_rank is not None:
            return merged, _ranks(first_rank, merged)
        if len(merged.firsts) != len(merged.values):
            raise BadFrame("a partial result has a key twice")
        return merged, merged.firsts

    def _merge_pairs(self, tables: Table, failed: KeyFailed) -> Table:
        """Merge like `fold_tables`. A key with a single entry is not even decoded.

        The *target* of a key is the index of its earliest entry, which receives the combined pair.
        """
        if any(map(self._codec.has_other_key_type, _sample_pairs(tables))):
            raise BadFrame("cannot merge a partial result, because the type hint of its keys has changed")
        is_earliest, later_entries = start_merging(tables)
        keys, values_by_target = self._combine(tables, later_entries, failed)

        # The combined values are encoded as a table of their own, because that does all plain pairs at once.
        targets = list(values_by_target)
        encoded_keys = [tables.keys[target] for target in targets]
        have_failed = [tables.failed[target] for target in targets]
        combined = Table(encoded_keys, list(values_by_target.values()), failed=have_failed)
        combined = self._encoder.with_encoded_pairs(combined, keys, failed)

        for target, pair, is_refused in zip(targets, combined.values, combined.failed, strict=True):
            if not tables.failed[target]:  # otherwise the entry already holds its error
                tables.values[target] = pair
                tables.failed[target] = is_refused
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
    entries = zip(first_messages, tables.values, strict=True)
    # A failed entry has no pair, and an empty key fits both bytes and str.
    shows_key_type = map(all, zip(tables.keys, map(not_, tables.failed), strict=True))
    pair_by_first_message = dict(compress(entries, shows_key_type))
    return pair_by_first_message.values()


def with_checked_results(function: Function, field: PairField) -> Function:
    """Wrap a reduce function so that its result is copied if it might differ from its copy, or change later.

    Copying every result would make appending to a list quadratic. The caller checks the type of the result itself.
    """

    def combine_objects(left: Any, right: Any) -> Any:
        value, unshared = function(left, right), object()
        # A value with more references than a new object may be in a cache, through which it could change.
        is_own = value is left or value is right or getrefcount(value) == getrefcount(unshared)
        return value if is_own else field.copy(value)

    def combine_tuples(left: Any, right: Any) -> Any:
        value = function(left, right)
        is_exact = type(value) is tuple and tuple(map(type, value)) == item_hints  # never true if tuples are nested
        return value if is_exact else field.to_plain([value], was_yielded=False)[0]

    if not field.scalars:
        return combine_objects
    item_hints = get_args(field.hint)
    return combine_tuples if item_hints else function  # a scalar has nothing to check but its type

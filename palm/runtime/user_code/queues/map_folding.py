"""Maps messages to pairs and folds the pairs as Python objects, for a `MapReduceServer`.

A reduction must give the same result wherever its tables are cut, so the reduce function must not be able to tell a
value that has stayed in memory from one that has been in a table. Each mutable value is therefore copied through its
codec when `map` produces it. From then on only the fold refers to it, and the function may change it in place.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice, repeat
from sys import getrefcount
from typing import Any

from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.core.reduction.folding import MAX_KEYS, MAX_SPAN, PartialResult, UserCodeError, start_merging
from palm.core.reduction.tables import Table, scatter
from palm.errors import BadFrame
from palm.payloads.pair_field import BadPair
from palm.payloads.pairs import PairCodec
from palm.runtime.user_code.results.routing import RefusedResult
from palm.wire.fold import encode_table, join_partitions

MAX_TABLE_BYTES = PAYLOAD_CEILING_BYTES * 7 // 8
"""The limit on a table's estimated size. The rest of a message is left for values that grow as they are combined."""

MIN_KEYS_TO_PARTITION = 20_000
"""A smaller table is merged faster as a whole. For a larger one, that would take tens of megabytes on one worker."""

KeyFailed = Callable[[UserCodeError, bytes], bytes]
"""Returns the encoded error that replaces the value of a key."""


class MapFolding:
    """Combines messages, added in order of sequence number, into as few partial results as possible.

    A new partial result is started after a gap in the sequence numbers, at each multiple of `every`, and when a table
    might no longer fit in a message.
    """

    def __init__(
        self,
        mapper: Callable[[bytes], Any],
        function: Callable[[Any, Any], Any],
        codec: PairCodec,
        *,
        every: int,
        max_value_bytes: int,
        is_cancelled: Callable[[], bool],
    ) -> None:
        self.partials: list[PartialResult] = []
        self._map = mapper
        self._function = function if codec.value.scalars else _with_own_results(function, codec.value.copy)
        self._codec = codec
        self._every = every
        self._max_value_bytes = max_value_bytes
        self._is_cancelled = is_cancelled

    def add(self, sequence: int, payloads: Sequence[bytes], failed: KeyFailed) -> None:
        """Add all payloads of a message. Raises `UserCodeError`, and adds none of them, if `map` fails."""
        keys, values, value_bytes = self._pairs_of(payloads)
        partial = self._partial_for(sequence, len(keys), self._codec.size_of(keys) + value_bytes)
        self._fold(partial, keys, values, failed)
        new_keys = list(islice(reversed(partial.values), len(partial.values) - len(partial.firsts)))
        partial.size_bytes += self._codec.size_of(new_keys) + value_bytes
        partial.firsts += [sequence] * len(new_keys)
        partial.count += 1
        partial.encoded = None

    def _pairs_of(self, payloads: Sequence[bytes]) -> tuple[list[Any], list[Any], int]:
        keys: list[Any] = []
        values: list[Any] = []
        value_bytes = 0
        try:
            is_interruptible = True  # noqa: F841  # see `signal_guard`
            for payload in payloads:
                more_keys, more_values, more_bytes = self._codec.read(self._map(payload))
                keys += more_keys
                values += more_values
                value_bytes += more_bytes
        except KeyboardInterrupt:  # Ctrl-C is not a failure of the message
            raise
        except BaseException as error:  # anything else that user code raises fails the message
            raise UserCodeError(None, _refusal_for(error)) from error
        return keys, values, value_bytes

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
        table, function = partial.values, self._function
        pairs = zip(keys, values, strict=True)
        for key, value in pairs:
            if key in table:
                try:
                    is_interruptible = True  # see `signal_guard`
                    combined = function(table[key], value)
                    table[key] = combined if type(combined) is type(value) else self._codec.value.copy(combined)
                    is_interruptible = False
                except KeyboardInterrupt:  # as in `_pairs_of`
                    raise
                except BaseException as error:  # fails the key, and no message
                    is_interruptible = False  # noqa: F841  # read from the stack
                    if key not in partial.failed:
                        [encoded_key], _ = self._codec.table_keys([key])
                        partial.failed[key] = failed(UserCodeError(encoded_key, _refusal_for(error)), encoded_key)
                        # Counted twice, to leave room for the next message's errors, which cannot be estimated.
                        partial.size_bytes += 2 * len(partial.failed[key])
                    if self._is_cancelled():  # further calls would count as clean-up, and run to their end
                        skipped = dict(pairs)
                        table.update(skipped)
                        partial.failed.update(dict.fromkeys(skipped, partial.failed[key]))
            else:
                table[key] = value

    def encode_partials(self, failed: KeyFailed) -> None:
        """Set `encoded` in each partial result. The codecs may call user code, so this runs on the user's thread."""
        for partial in self.partials:
            if partial.encoded is None:
                keys, values = list(partial.values), list(partial.values.values())
                has_failed = [False] * len(keys)
                if partial.failed:
                    values = list(map(partial.failed.get, keys, values))
                    has_failed = [key in partial.failed for key in keys]
                encoded_keys, identities = self._codec.table_keys(keys)
                table = Table(encoded_keys, values, partial.firsts, has_failed, identities)
                partial.encoded = self._encode(table, keys, failed)

    def _encode(self, table: Table, keys: list[Any], failed: KeyFailed) -> bytes:
        if len(keys) < MIN_KEYS_TO_PARTITION:
            return encode_table(self._with_encoded_pairs(table, keys, failed))
        numbers = table.partition_numbers()
        parts = table.partition(numbers)
        keys_by_part = [part.keys for part in parts] if keys is table.keys else scatter(keys, numbers)
        # Encode one partition at a time, because its objects fit in the CPU's cache.
        with_pairs = map(self._with_encoded_pairs, parts, keys_by_part, repeat(failed))
        return join_partitions(list(map(encode_table, with_pairs)))

    def merge(self, tables: Table, failed: KeyFailed) -> Table:
        """Merge concatenated tables into one, like `fold_tables`. A key with a single entry is not even decoded."""
        is_earliest, later_entries = start_merging(tables)
        keys, values = self._combine(tables, later_entries, failed)
        encoded_keys = list(map(tables.keys.__getitem__, values))
        combined = Table(encoded_keys, list(values.values()), failed=list(map(tables.failed.__getitem__, values)))
        combined = self._with_encoded_pairs(combined, keys, failed)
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
            except KeyboardInterrupt:  # as in `_pairs_of`
                raise
            except BaseException as error:  # as in `_fold`
                is_interruptible = False  # noqa: F841  # read from the stack
                encoded_key = tables.keys[target]
                tables.values[target] = failed(UserCodeError(encoded_key, _refusal_for(error)), encoded_key)
                has_failed[target] = True
        return keys, values

    def _with_encoded_pairs(self, table: Table, keys: list[Any], failed: KeyFailed) -> Table:
        """Replace each value in the table with its encoded pair, or with an error if it is refused."""
        pairs = None if any(table.failed) else self._codec.encode_plain(keys, table.values)
        if pairs is not None and max(map(len, pairs), default=0) <= self._max_value_bytes:
            table.values = pairs
            return table
        for index, encoded_key in enumerate(table.keys):
            try:
                if not table.failed[index]:
                    table.values[index] = self._encode_pair(keys[index], table.values[index])
            except (BadPair, RefusedResult) as error:
                table.values[index] = failed(UserCodeError(encoded_key, _refusal_for(error)), encoded_key)
                table.failed[index] = True
        return table

    def _encode_pair(self, key: Any, value: Any) -> bytes:
        pair = self._codec.encode(key, value)
        if len(pair) > self._max_value_bytes:
            text = f"returned {len(pair)} bytes, over the limit of {self._max_value_bytes} (keep less for each key)"
            raise RefusedResult("TOO_LARGE", "PayloadTooLarge", text)
        return pair


def _with_own_results(function: Callable[[Any, Any], Any], copy: Callable[[Any], Any]) -> Callable[[Any, Any], Any]:
    """Wrap a reduce function so that a result is copied if something else refers to it, as to a constant or a cache.

    Copying every result would make appending to a list quadratic.
    """

    def combine(left: Any, right: Any) -> Any:
        value, unshared = function(left, right), object()
        is_own = value is left or value is right or getrefcount(value) == getrefcount(unshared)
        return value if is_own else copy(value)

    return combine


def _refusal_for(error: BaseException) -> BaseException:
    return RefusedResult("BAD_RESULT", "TypeError", str(error)) if isinstance(error, BadPair) else error

"""Encodes the tables of a `MapReduceServer`, whose keys and values are Python objects until then.

A table is encoded by column if possible (see `palm.wire.columns`). Otherwise each pair is encoded separately, and a
value that cannot be encoded fails its key.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import repeat
from typing import Any

from palm.core.limits import MAX_JSON_RATIO
from palm.core.reduction.folding import PartialResult, UserCodeError
from palm.core.reduction.tables import Table, scatter
from palm.payloads.pair_field import BadPair
from palm.payloads.pairs import PairCodec
from palm.runtime.user_code.results.routing import RefusedResult
from palm.wire.columns import Columns, Ranks
from palm.wire.fold import encode_table, join_partitions

MIN_KEYS_TO_PARTITION = 20_000
"""A smaller table is merged faster as a whole. For a larger one, that would take tens of megabytes on one worker."""

MIN_KEYS_TO_PARTITION_COLUMNS = 100_000
"""The same for a table with columns, which takes less time and memory to merge."""

KeyFailed = Callable[[UserCodeError, bytes], bytes]
"""Returns the encoded error that replaces the value of a key."""


class TableEncoder:
    """Encodes the tables of one reduce function. The codecs may call user code, so use it on the user's thread."""

    def __init__(self, codec: PairCodec, max_pair_bytes: int) -> None:
        self._codec = codec
        self._max_pair_bytes = max_pair_bytes

    def encode_columns(self, partial: PartialResult, ranks: Ranks, *, may_partition: bool) -> bytes | None:
        """Return None if the table has anything that columns cannot hold, or that may have to be refused."""
        values = list(partial.values.values())
        if partial.failed or not values or not self._codec.has_plain(values):
            return None
        columns = Columns(self._codec, list(partial.values), values, ranks)
        by_partition = may_partition and len(values) >= MIN_KEYS_TO_PARTITION_COLUMNS
        with suppress(OverflowError):
            parts = columns.encode_partitions() if by_partition else [columns.encode()]
            if MAX_JSON_RATIO * max(map(len, parts)) <= self._max_pair_bytes:
                return join_partitions(parts) if by_partition else parts[0]
        return None

    def encode_pairs(self, partial: PartialResult, ranks: Ranks, failed: KeyFailed) -> bytes:
        table, keys = self.table_of(partial, ranks)
        if len(keys) < MIN_KEYS_TO_PARTITION:
            return encode_table(self.with_encoded_pairs(table, keys, failed))
        numbers = table.partition_numbers()
        parts = table.partition(numbers)
        keys_by_part = [part.keys for part in parts] if keys is table.keys else scatter(keys, numbers)
        # Encode one partition at a time, because its objects fit in the CPU's cache.
        with_pairs = map(self.with_encoded_pairs, parts, keys_by_part, repeat(failed))
        return join_partitions(list(map(encode_table, with_pairs)))

    def table_of(self, partial: PartialResult, ranks: Ranks) -> tuple[Table, list[Any]]:
        """Return a table whose values are not encoded yet, and its keys as Python objects."""
        keys, values = list(partial.values), list(partial.values.values())
        has_failed = [False] * len(keys)
        if partial.failed:
            values = list(map(partial.failed.get, keys, values))
            has_failed = [key in partial.failed for key in keys]
        encoded_keys, identities = self._codec.table_keys(keys)
        return Table(encoded_keys, values, list(ranks), has_failed, identities), keys

    def with_encoded_pairs(self, table: Table, keys: list[Any], failed: KeyFailed) -> Table:
        """Replace each value in the table with its encoded pair, or with an error if it is refused."""
        if not any(table.failed) and self._codec.has_plain(table.values):
            pairs = self._codec.encode_plain(keys, table.values)
            if max(map(len, pairs), default=0) <= self._max_pair_bytes:
                table.values = pairs
                return table
        for index, encoded_key in enumerate(table.keys):
            try:
                if not table.failed[index]:
                    table.values[index] = self._encode_pair(keys[index], table.values[index])
            except (BadPair, RefusedResult) as error:
                table.values[index] = failed(UserCodeError(encoded_key, refusal_for(error)), encoded_key)
                table.failed[index] = True
        return table

    def _encode_pair(self, key: Any, value: Any) -> bytes:
        pair = self._codec.encode(key, value)
        if len(pair) > self._max_pair_bytes:
            text = f"returned {len(pair)} bytes, over the limit of {self._max_pair_bytes} (keep less for each key)"
            raise RefusedResult("TOO_LARGE", "PayloadTooLarge", text)
        return pair


def refusal_for(error: BaseException) -> BaseException:
    return RefusedResult("BAD_RESULT", "TypeError", str(error)) if isinstance(error, BadPair) else error

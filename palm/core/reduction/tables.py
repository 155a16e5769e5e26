"""Tables, the form in which a reduction's partial results travel and are merged.

A table can have a million keys, and its job waits while it is merged and sorted. It is therefore stored by column, as
on the wire, so that most steps are loops in C.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, compress, groupby, repeat
from typing import Any, NamedTuple
from zlib import crc32

import msgspec

from palm.core.message import Failure

PARTITIONS = 64
"""The number of parts into which a large table is divided by key, so that the workers can merge them in parallel."""


class FoldEntry(msgspec.Struct, frozen=True, gc=False):
    """One row of a `Table`. Entries are excluded from garbage collection, which a million of them would slow down."""

    key: bytes
    value: bytes
    first: int
    failed: bool = False
    identity: str = ""

    @property
    def group(self) -> bytes | str:
        """A value that is equal for the entries that must be merged."""
        return self.identity or self.key


@dataclass(slots=True)
class Table:
    """The entries of a partial result, or of several concatenated ones, which may then repeat a key."""

    keys: list[bytes] = field(default_factory=list)
    values: list[bytes] = field(default_factory=list)
    """The reduced values. A failed entry has the encoded error from the reduce function instead."""
    firsts: list[int] = field(default_factory=list)
    """The sequence number of the first message with each key. A map-reduce has a distinct *rank* for each key instead,
    which increases in the order in which the job first produced the keys.
    """
    failed: list[bool] = field(default_factory=list)
    identities: list[str] = field(default_factory=list)
    """The keys' identities (see `palm.core.reduction.keys`)."""

    @classmethod
    def of(cls, entries: Sequence[FoldEntry]) -> Table:
        return cls(
            keys=[entry.key for entry in entries],
            values=[entry.value for entry in entries],
            firsts=[entry.first for entry in entries],
            failed=[entry.failed for entry in entries],
            identities=[entry.identity for entry in entries],
        )

    @classmethod
    def concatenate(cls, tables: Iterable[Table]) -> Table:
        """Append the other tables to the first, and return it."""
        tables = iter(tables)
        whole = next(tables, cls())
        for table in tables:
            whole.keys += table.keys
            whole.values += table.values
            whole.firsts += table.firsts
            whole.failed += table.failed
            whole.identities += table.identities
        return whole

    def __iter__(self) -> Iterator[FoldEntry]:
        return map(FoldEntry, self.keys, self.values, self.firsts, self.failed, self.identities)

    def groups(self) -> Sequence[bytes | str]:
        """Return `FoldEntry.group` for each entry."""
        if not any(self.identities):
            return self.keys
        return [identity or key for identity, key in zip(self.identities, self.keys, strict=True)]

    def has_mixed_keys(self) -> bool:
        """Whether only some keys have an identity. In a map-reduce, equal keys may then not have been merged."""
        return any(self.identities) and not all(self.identities)

    def compress(self, selectors: list[bool]) -> Table:
        """Return the entries whose selector is true."""
        return Table(
            list(compress(self.keys, selectors)),
            list(compress(self.values, selectors)),
            list(compress(self.firsts, selectors)),
            list(compress(self.failed, selectors)),
            list(compress(self.identities, selectors)),
        )

    def __getitem__(self, part: slice) -> Table:
        return Table(self.keys[part], self.values[part], self.firsts[part], self.failed[part], self.identities[part])

    def partition_numbers(self) -> list[int]:
        """Return the partition of each entry, by a hash of its key that is the same in every process."""
        groups: Sequence[Any] = self.groups()
        has_identities = groups is not self.keys
        if has_identities:  # they are strings, and `crc32` needs bytes
            groups = [group.encode() if isinstance(group, str) else group for group in groups]
        return [checksum % PARTITIONS for checksum in map(crc32, groups)]

    def partition(self, numbers: list[int]) -> list[Table]:
        """Split the table into `PARTITIONS` tables, given the result of `partition_numbers`."""
        if any(self.identities) or any(self.failed):
            return list(map(Table.of, scatter(self, numbers)))
        # Usually the last two columns have only their defaults, and no object has to be created for each entry.
        key_lists = scatter(self.keys, numbers)
        value_lists = scatter(self.values, numbers)
        first_lists = scatter(self.firsts, numbers)
        partitions = []
        for keys, values, firsts in zip(key_lists, value_lists, first_lists, strict=True):
            partitions.append(Table(keys, values, firsts, failed=[False] * len(keys), identities=[""] * len(keys)))
        return partitions

    def delivery_order(self, *, has_ranks: bool = False) -> list[int]:
        """Return the indices of the entries, sorted by the first message with their key, and then by key."""
        first_at = self.firsts.__getitem__
        key_at = self.keys.__getitem__
        by_first = sorted(range(len(self.keys)), key=first_at)
        if has_ranks:  # ranks are distinct, and the rows of one key keep their order
            return by_first
        order: list[int] = []
        for _, indices in groupby(by_first, first_at):
            order += sorted(indices, key=key_at)  # twice as fast as one sort by pairs
        return order


class FinishedKeys(NamedTuple):
    """The results of a map-reduce's `finish` for the first keys of a table, or for all of them.

    Attributes:
        table: The keys that have a result or have failed. Each value is the key's first result, or its error.
        later_rows: The further results of each of those keys.
        unfinished: How many keys at the end of the original table were left out, to limit the size of the results.
    """

    table: Table
    later_rows: Sequence[Sequence[bytes]]
    unfinished: int = 0

    def rows(self) -> Table:
        """Return a table with an entry for each result, in which a key repeats with the same rank."""
        table = self.table
        if not any(self.later_rows):
            return table
        values: list[bytes] = []
        for first_row, later_rows in zip(table.values, self.later_rows, strict=True):
            values.append(first_row)
            values += later_rows
        counts = [1 + len(later_rows) for later_rows in self.later_rows]
        identities = _repeat_each(table.identities, counts)
        keys = _repeat_each(table.keys, counts)
        return Table(keys, values, _repeat_each(table.firsts, counts), _repeat_each(table.failed, counts), identities)


def _repeat_each(column: list[Any], counts: Sequence[int]) -> list[Any]:
    return list(chain.from_iterable(map(repeat, column, counts)))


def scatter(column: Iterable[Any], numbers: list[int]) -> list[list[Any]]:
    """Append each item to the list with the corresponding number, without a loop in Python."""
    partitions: list[list[Any]] = [[] for _ in range(PARTITIONS)]
    destinations = map(partitions.__getitem__, numbers)
    appends = map(list.append, destinations, column)
    deque(appends, maxlen=0)  # runs the iterator to its end, and keeps nothing
    return partitions


class TableCodec(NamedTuple):
    """Functions that encode and decode partial results. The encoding functions are passed in as arguments because
    `palm.core` may not import `palm.wire`. Those that decode raise `BadFrame` for a table from a peer that is too old.
    """

    encode: Callable[[Table], bytes]
    decode: Callable[[bytes], Table]
    encode_failure: Callable[[Failure], bytes]
    join: Callable[[list[bytes]], bytes]
    has_columns: Callable[[bytes], bool]
    is_partitioned: Callable[[bytes], bool]
    split_partitions: Callable[[bytes], list[bytes]]
    join_partitions: Callable[[Sequence[bytes]], bytes]
    pairs_metadata: bytes
    """The metadata that marks a job's payloads as the results of a map-reduce."""
    map_reduce_metadata: bytes
    """The metadata that marks a job's last stage as a map-reduce, which may then encode its tables by column."""
    finish_metadata: bytes
    """The metadata that tells a map-reduce that the client will have its keys finished."""
    finish_prefix: bytes
    """Precedes the results of `finish`. They may have several rows for a key, and leave keys unfinished."""
    finish_request_prefix: bytes
    """Precedes a table whose keys are to be finished."""
    count_unfinished: Callable[[bytes], int]

"""Serializes a map-reduce's table by column, if its keys and values are of plain types.

An ordinary table holds the JSON of each pair, which a worker must decode and encode again in every merge. Columns are
converted to and from Python objects in one step. Only the client makes the pairs, when it has the final table.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from types import GenericAlias
from typing import Annotated, Any, NamedTuple

import msgspec
from google.protobuf.message import DecodeError
from msgspec import Raw

from palm.core.reduction.tables import Table, scatter
from palm.errors import BadFrame
from palm.payloads.pairs import PairCodec
from palm.wire.palm_pb2 import Fold

Ranks = list[int] | range
"""The rank of each key (see `Table.firsts`). A table has a range, unless it is one partition of another."""

_COLUMNS_TAG = Fold(columns=[b""]).SerializeToString()[:1]

_UNMATCHED_FIELD = Fold(first=[0]).SerializeToString()
"""Makes the table invalid when it is parsed as an ordinary one, which would skip its columns and find it empty."""

_Rank = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_FIRST_PAIR = msgspec.msgpack.Decoder(tuple[tuple[Any, Any], Raw, Raw, Raw])


class Columns(NamedTuple):
    """A table with at least one key and no failures, as lists of the Python objects that `codec` describes."""

    codec: PairCodec
    keys: list[Any]
    values: list[Any]
    ranks: Ranks

    def encode(self) -> bytes:
        """Return the encoded table. Raises OverflowError for an integer of more than 64 bits."""
        first_pair = self.keys[0], self.values[0]
        ranks = self.ranks.start if isinstance(self.ranks, range) else self.ranks
        encoded = msgspec.msgpack.encode((first_pair, self.keys, self.values, ranks))
        return Fold(columns=[encoded]).SerializeToString() + _UNMATCHED_FIELD

    def encode_partitions(self) -> list[bytes]:
        """Return the encoded table of each partition, with the same keys as `Table.partition` would give it."""
        encoded_keys, _ = self.codec.table_keys(self.keys)
        numbers = Table(encoded_keys).partition_numbers()
        parts = zip(*[scatter(column, numbers) for column in (self.keys, self.values, self.ranks)], strict=True)
        return [Columns(self.codec, *part).encode() if part[0] else b"" for part in parts]

    def to_table(self) -> Table:
        encoded_keys, identities = self.codec.table_keys(self.keys)
        pairs = self.codec.encode_plain(self.keys, self.values)
        return Table(encoded_keys, pairs, list(self.ranks), [False] * len(pairs), identities)


def has_columns(raw: bytes) -> bool:
    return raw.startswith(_COLUMNS_TAG)


def decode_columns(raw: bytes) -> Iterator[Columns]:
    """Decode concatenated tables that all have columns, one at a time. Raises `BadFrame` if one is malformed."""
    try:
        for encoded in Fold.FromString(raw).columns:
            codec, decoder = _codecs_for(*map(_hint_of, _FIRST_PAIR.decode(encoded)[0]))
            _, keys, values, ranks = decoder.decode(encoded)
            if isinstance(ranks, int):
                ranks = range(ranks, ranks + len(keys))
            if not len(keys) == len(values) == len(ranks) > 0:
                raise ValueError("the columns are empty or differ in length")
            yield Columns(codec, keys, values, ranks)
    except (DecodeError, TypeError, ValueError, RecursionError) as error:
        raise BadFrame("cannot parse the columns of a partial result") from error


def _hint_of(sample: Any) -> Any:
    return GenericAlias(tuple, tuple(map(_hint_of, sample))) if type(sample) is list else type(sample)


@lru_cache(maxsize=64)
def _codecs_for(key_hint: Any, value_hint: Any) -> tuple[PairCodec, msgspec.msgpack.Decoder[Any]]:
    codec = PairCodec(key_hint, value_hint, is_pickled=False)
    if not codec.is_plain:
        raise TypeError(f"{key_hint} and {value_hint} are not plain")
    keys, values = GenericAlias(list, (key_hint,)), GenericAlias(list, (value_hint,))
    return codec, msgspec.msgpack.Decoder(GenericAlias(tuple, (Raw, keys, values, list[_Rank] | _Rank)))

"""Serializes the partial results of a reduction. Each partial result is a table with one value per key.

Concatenating several encoded tables gives a valid encoded table that has all their entries, in order. Several partial
results can be joined into one payload without being decoded.
"""

from __future__ import annotations

from itertools import chain, repeat
from typing import Any, Iterable, Iterator, Sequence

from google.protobuf.message import DecodeError

from palm.core.reduction.folding import MAX_KEYS, FoldEntry, PartialResult, Table, TableCodec
from palm.core.reduction.keys import encoding_and_identity
from palm.errors import BadFrame
from palm.wire.failure import encode_failure
from palm.wire.palm_pb2 import Fold, KeyIdentities


def encode_table(table: Table) -> bytes:
    failed = [entry for entry in table if entry.failed]
    succeeded = [entry for entry in table if not entry.failed] if failed else table
    return Fold(
        key=[entry.key for entry in succeeded],
        value=[entry.value for entry in succeeded],
        first=[entry.first for entry in succeeded],
        failed_key=[entry.key for entry in failed],
        failure=[entry.value for entry in failed],
        failed_first=[entry.first for entry in failed],
        identities=_encode_identities([entry.identity for entry in succeeded]),
        failed_identities=_encode_identities([entry.identity for entry in failed]),
    ).SerializeToString()


def encode_partial(partial: PartialResult) -> bytes:
    """Encode a partial result as a table, without creating its entries."""
    if partial.failed:
        return encode_table(list(_entries_of(partial)))
    keys: Iterable[Any] = partial.values
    identities: Sequence[str] = [""] * len(partial.values)
    if set(map(type, keys)) - {bytes}:
        keys, identities = zip(*map(encoding_and_identity, keys), strict=True)
    fold = Fold(
        key=keys, value=partial.values.values(), first=partial.firsts, identities=_encode_identities(identities)
    )
    return fold.SerializeToString()


def _entries_of(partial: PartialResult) -> Iterator[FoldEntry]:
    for (key, value), first in zip(partial.values.items(), partial.firsts, strict=True):
        encoding, identity = encoding_and_identity(key)
        yield FoldEntry(encoding, partial.failed.get(key, value), first, key in partial.failed, identity)


def _encode_identities(identities: Sequence[Any]) -> list[KeyIdentities]:
    if not identities or identities[0] is None:
        return []
    return [KeyIdentities(count=len(identities), identity=identities if any(identities) else ())]


def decode_tables(raw: bytes) -> list[FoldEntry]:
    """Decode one or more concatenated partial results into a list of entries, with the entries of failed keys last.
    Raises `BadFrame` if the data is malformed.
    """
    fold = _parse_table(raw)
    identities = _decode_identities(fold)
    entries = list(map(FoldEntry, fold.key[:], fold.value[:], fold.first[:], repeat(False), identities))
    entries += map(FoldEntry, fold.failed_key[:], fold.failure[:], fold.failed_first[:], repeat(True), identities)
    return entries


def _decode_identities(fold: Fold) -> Iterator[str | None]:
    """Return the identities of all keys, with those of failed keys last."""
    tables = [*fold.identities, *fold.failed_identities]
    if sum(table.count for table in tables) != len(fold.key) + len(fold.failed_key):
        return repeat(None)
    return chain.from_iterable(table.identity[:] or repeat("", table.count) for table in tables)


TABLE_CODEC = TableCodec(encode_table, decode_tables, encode_failure)


def check_table(raw: bytes) -> None:
    """Raise `BadFrame` if `raw` is not a valid encoded partial result, or if it has too many keys."""
    fold = _parse_table(raw)
    keys = len(fold.key) + len(fold.failed_key)
    if keys > MAX_KEYS:
        raise BadFrame(f"a partial result has {keys} keys; the limit is {MAX_KEYS}")


def encode_parts(parts: Sequence[bytes]) -> bytes:
    """Pack all the payloads that were derived from one message into a single payload, for the worker that will reduce
    them.
    """
    return Fold(value=parts).SerializeToString()


def decode_parts(raw: bytes) -> list[bytes]:
    """Decode the output of `encode_parts`. Raises `BadFrame` if it is malformed."""
    return _parse(raw).value[:]


def _parse_table(raw: bytes) -> Fold:
    fold = _parse(raw)
    keys, failed = len(fold.key), len(fold.failed_key)
    if not len(fold.value) == len(fold.first) == keys or not len(fold.failure) == len(fold.failed_first) == failed:
        raise BadFrame("the lists of keys and values in a partial result differ in length")
    if any(len(table.identity) not in (0, table.count) for table in (*fold.identities, *fold.failed_identities)):
        raise BadFrame("the lists of keys and identities in a partial result differ in length")
    return fold


def _parse(raw: bytes) -> Fold:
    try:
        return Fold.FromString(raw)
    except DecodeError as error:
        raise BadFrame("cannot parse a partial result") from error

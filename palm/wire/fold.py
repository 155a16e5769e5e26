"""Serializes the partial results of a reduction. Each partial result is a table with one value per key.

Concatenating several encoded tables gives a valid encoded table that has all their entries, in order. Several partial
results can be joined into one payload without being decoded.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import accumulate, chain, filterfalse, islice, pairwise, repeat
from typing import Any, Sequence

from palm.core.message import Failure
from palm.core.reduction.folding import MAX_KEYS, PartialResult
from palm.core.reduction.keys import encoding_and_identity
from palm.core.reduction.tables import PARTITIONS, FinishedKeys, Table, TableCodec
from palm.core.release import old_peer_refusal
from palm.errors import BadFrame
from palm.wire.columns import Columns, decode_columns, has_columns
from palm.wire.failure import encode_failure
from palm.wire.metadata import ENDS_IN_MAP_REDUCE, FINISHES, HAS_PAIRS
from palm.wire.palm_pb2 import Fold, KeyIdentities
from palm.wire.parsing import parse

FINISH = Fold(finish=True).SerializeToString()
"""Precedes a table whose keys are to be finished, and the table of their results."""

FINISH_REQUEST = FINISH + Fold(takes_rows=True).SerializeToString()
"""The whole prefix of such a request. Workers of 0.16.0 read the second flag, and only older clients omit it."""

_INDEX = Fold(partition_bytes=[0] * PARTITIONS).SerializeToString()
_INDEX_TAG = _INDEX.rstrip(b"\0")


def encode_table(table: Table) -> bytes:
    failed = Table()
    if any(table.failed):
        failed = table.compress(table.failed)
        table = table.compress([not has_failed for has_failed in table.failed])
    return Fold(
        key=table.keys,
        value=table.values,
        first=table.firsts,
        failed_key=failed.keys,
        failure=failed.values,
        failed_first=failed.firsts,
        identities=_encode_identities(table.identities),
        failed_identities=_encode_identities(failed.identities),
    ).SerializeToString()


def encode_finished(finished: FinishedKeys) -> bytes:
    """Encode the results of `finish`. A key is written once, however many rows it has."""
    table = finished.table
    later_rows: list[bytes] = []
    counts: list[int] = []
    if any(finished.later_rows):
        later_rows = list(chain.from_iterable(finished.later_rows))
        counts = [
            len(rows) for rows, has_failed in zip(finished.later_rows, table.failed, strict=True) if not has_failed
        ]
    rest = Fold(later_rows=later_rows, later_row_counts=counts, unfinished=finished.unfinished)
    return encode_table(table) + rest.SerializeToString()


def count_unfinished(answer: bytes) -> int:
    return _parse(answer).unfinished


def encode_partial(partial: PartialResult) -> bytes:
    keys: list[Any] = list(partial.values)
    values, failed, identities = list(partial.values.values()), [False] * len(keys), [""] * len(keys)
    if partial.failed:
        values = list(map(partial.failed.get, keys, values))
        failed = [key in partial.failed for key in keys]
    if set(map(type, keys)) - {bytes}:
        keys, identities = map(list, zip(*map(encoding_and_identity, keys), strict=True))
    return encode_table(Table(keys, values, partial.firsts, failed, identities))


def _encode_identities(identities: list[str]) -> list[KeyIdentities]:
    return [KeyIdentities(count=len(identities), identity=identities if any(identities) else ())] if identities else []


def decode_tables(raw: bytes) -> Table:
    """Decode one or more concatenated partial results, with the entries of failed keys last. Raises `BadFrame` if the
    data is malformed, or lacks the keys' identities. Malformed columns become a failed entry instead, because
    `check_table` lets them pass.
    """
    if has_columns(raw):
        try:
            return Table.concatenate(map(Columns.to_table, decode_columns(raw)))
        except BadFrame as error:
            return Table([b""], [encode_failure(Failure("BAD_RESULT", "BadFrame", str(error)))], [0], [True], [""])
    fold = _parse_table(raw)
    failed = [False] * len(fold.key) + [True] * len(fold.failed_key)
    table = Table(fold.key[:], fold.value[:], fold.first[:], failed, _decode_identities(fold))
    table.keys += fold.failed_key
    table.values += fold.failure
    table.firsts += fold.failed_first
    if not fold.later_rows:
        return table
    rows = iter(fold.later_rows)
    later_rows = [list(islice(rows, count)) for count in fold.later_row_counts]
    later_rows += [[] for _ in fold.failed_key]
    return FinishedKeys(table, later_rows).rows()


def join_tables(tables: list[bytes]) -> bytes:
    """Concatenate tables, converting them to one format, because protobuf keeps no order between different fields."""
    if not all(map(has_columns, filter(None, tables))):
        tables = [encode_table(decode_tables(table)) if has_columns(table) else table for table in tables]
    return b"".join(tables)


def _decode_identities(fold: Fold) -> list[str]:
    """Return the identities of all keys, with those of failed keys last."""
    tables = [*fold.identities, *fold.failed_identities]
    if sum(table.count for table in tables) != len(fold.key) + len(fold.failed_key):
        # Merging by the keys' bytes would join keys that differ, and keep equal ones apart.
        raise BadFrame(old_peer_refusal("a client or instance that has handled a partial result"))
    return list(chain.from_iterable(table.identity[:] or repeat("", table.count) for table in tables))


def join_partitions(partitions: Sequence[bytes]) -> bytes:
    return b"".join([Fold(partition_bytes=map(len, partitions)).SerializeToString(), *partitions])


def is_partitioned(raw: bytes) -> bool:
    return raw.startswith(_INDEX_TAG)


def split_partitions(raw: bytes) -> list[bytes]:
    """Return the encoded partitions of any table. Only a table that is not partitioned has to be decoded for this."""
    if has_columns(raw):
        with suppress(BadFrame, ValueError):  # unless it is one valid table, `decode_tables` handles it below
            [columns] = decode_columns(raw)
            return columns.encode_partitions()
    if not is_partitioned(raw):
        table = decode_tables(raw)
        return list(map(encode_table, table.partition(table.partition_numbers())))
    ends = accumulate(_parse(raw[: len(_INDEX)]).partition_bytes, initial=len(_INDEX))
    return [raw[start:stop] for start, stop in pairwise(ends)]


def decode_table(raw: bytes) -> Table:
    """Decode one partial result. Its partitions may differ in format."""
    return Table.concatenate(map(decode_tables, _parts_of(raw)))


def _parts_of(raw: bytes) -> list[bytes]:
    return split_partitions(raw) if is_partitioned(raw) else [raw]


TABLE_CODEC = TableCodec(
    encode_table,
    decode_table,
    encode_failure,
    join_tables,
    has_columns,
    is_partitioned,
    split_partitions,
    join_partitions,
    HAS_PAIRS,
    ENDS_IN_MAP_REDUCE,
    FINISHES,
    FINISH,
    FINISH_REQUEST,
    count_unfinished,
)


def check_table(raw: bytes) -> None:
    """Raise `BadFrame` if `raw` is not a valid encoded partial result, or if it has too many keys. Columns are not
    checked, because that takes as long as decoding them. Missing identities pass too, so that they fail the job
    with a reason, and the frame is not just dropped.
    """
    parts = _parts_of(raw)
    if len(parts) > 1 and len(_INDEX) + sum(map(len, parts)) != len(raw):
        raise BadFrame("a partial result has data after its last partition")
    keys = sum(len(fold.key) + len(fold.failed_key) for fold in map(_parse_table, filterfalse(has_columns, parts)))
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
    if fold.later_rows and (len(fold.later_row_counts) != keys or sum(fold.later_row_counts) != len(fold.later_rows)):
        raise BadFrame("the counts of rows in the results of finish do not match the keys and the rows")
    if any(len(table.identity) not in (0, table.count) for table in (*fold.identities, *fold.failed_identities)):
        raise BadFrame("the lists of keys and identities in a partial result differ in length")
    return fold


def _parse(raw: bytes) -> Fold:
    return parse(Fold, raw, "cannot parse a partial result")

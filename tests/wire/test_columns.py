"""A map-reduce's table means the same in columns as in the ordinary format, and malformed columns become an error."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.limits import MAX_JSON_RATIO
from palm.core.reduction.tables import Table
from palm.errors import BadFrame
from palm.payloads.marks import BASE64, remove_marks
from palm.payloads.pairs import PairCodec
from palm.wire.columns import Columns, decode_columns
from palm.wire.failure import decode_failure
from palm.wire.fold import _parse_table, check_table, decode_table, encode_table, join_partitions, split_partitions
from palm.wire.palm_pb2 import Fold
from tests.support.examples import scaled

INTEGERS = st.integers(-(2**63), 2**64 - 1)
TEXTS = st.text() | st.text('\0\n\r\u2028",]')
KEYS = {bytes: st.binary(), str: TEXTS, int: INTEGERS, bool: st.booleans()}
KEYS[tuple[int, tuple[bool, int]]] = st.tuples(INTEGERS, st.tuples(st.booleans(), INTEGERS))
KEYS[tuple[bytes, bytes]] = st.tuples(st.binary(max_size=2), st.binary(max_size=2))
KEYS[tuple[str, int]] = st.tuples(TEXTS, INTEGERS)
VALUES = KEYS | {float: st.floats(allow_nan=False, allow_infinity=False)}
VALUES[tuple[bytes, int, bytes]] = st.tuples(st.binary(), INTEGERS, st.binary())
CODECS = [PairCodec(key, value, is_pickled=False) for key in KEYS for value in VALUES]


@st.composite
def tables(draw):
    codec = draw(st.sampled_from([codec for codec in CODECS if codec.is_plain]))
    pairs = draw(st.dictionaries(KEYS[codec.key.hint], VALUES[codec.value.hint], min_size=1, max_size=5))
    first_rank = draw(st.integers(0, 2**62))
    ranks = range(first_rank, first_rank + len(pairs))
    return Columns(codec, list(pairs), list(pairs.values()), draw(st.just(ranks) | st.permutations(ranks)))


@settings(max_examples=scaled(400), deadline=None)
@given(tables())
def test_columns_decode_to_the_pairs_that_a_worker_would_encode(columns):
    encoded = columns.encode()
    [copy] = decode_columns(encoded)
    assert repr(copy[1:]) == repr(columns[1:])
    table = decode_table(encoded)
    pairs = [pair.replace(b'""' + BASE64, b'""') for pair in table.values]  # empty bytes need no mark
    assert pairs == list(map(columns.codec.encode, columns.keys, columns.values))
    assert max(map(len, table.values)) <= MAX_JSON_RATIO * len(encoded)


@settings(max_examples=scaled(120), deadline=None)
@given(tables())
def test_keys_have_the_same_partition_in_both_formats(columns):
    partitions = split_partitions(columns.encode())
    ordinary = split_partitions(encode_table(columns.to_table()))
    assert list(map(decode_table, partitions)) == list(map(decode_table, ordinary))
    assert decode_table(join_partitions(partitions[:32] + ordinary[32:])) == decode_table(join_partitions(ordinary))


@settings(max_examples=scaled(800), deadline=None)
@given(st.data())
def test_own_keys_are_never_taken_for_those_of_another_hint(data):
    keys = KEYS | {tuple[bytes, str]: st.tuples(st.binary(max_size=2), TEXTS)}
    key_hint, value_hint = data.draw(st.sampled_from(list(keys))), data.draw(st.sampled_from([bytes, int, str]))
    codec = PairCodec(key_hint, value_hint, is_pickled=False)
    key, value = data.draw(keys[key_hint]), data.draw(VALUES[value_hint])
    pairs = [codec.encode(key, value), *(codec.encode_plain([key], [value]) if codec.is_plain else ())]
    assert not any(map(codec.has_other_key_type, pairs))


def test_parser_of_ordinary_tables_rejects_columns():
    """Otherwise it would see an empty table."""
    with pytest.raises(BadFrame):
        _parse_table(Columns(CODECS[0], [b"key"], [b"value"], range(1)).encode())


ANYTHING = st.recursive(
    st.none() | INTEGERS | st.floats() | st.binary(max_size=2) | st.text(max_size=2),
    lambda items: st.lists(items, max_size=3) | st.dictionaries(st.text(max_size=1), items, max_size=1),
    max_leaves=4,
)


@settings(max_examples=scaled(600), deadline=None)
@given(tables(), st.integers(0, 3), ANYTHING, st.booleans())
def test_any_columns_decode_to_a_table_or_to_one_failed_entry(columns, index, replacement, is_cut):
    """The client decodes a table long after its frame, when it can no longer reject it."""
    items = msgspec.msgpack.decode(Fold.FromString(columns.encode()).columns[0])
    items[index] = replacement
    raw = Fold(columns=[msgspec.msgpack.encode(items)]).SerializeToString()
    raw = raw[:-1] if is_cut else raw
    check_table(raw)
    for table in (decode_table(raw), Table.concatenate(map(decode_table, split_partitions(raw)))):
        check_table(encode_table(table))
        if any(table.failed):
            assert [decode_failure(value).kind for value in table.values] == ["BadFrame"]
        else:
            assert len([msgspec.json.decode(remove_marks(pair)) for pair in table.values]) == len(items[1])

"""The quick check of scalar pairs accepts, converts and refuses the same pairs as the check of whole columns."""

from __future__ import annotations

import math
from enum import IntEnum, StrEnum

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.payloads.pair_field import BadPair
from palm.payloads.pairs import PairCodec
from tests.support.examples import scaled
from tests.support.rare_states import reach

VALUES = {
    str: ["a", "", 'é"\n', "\udc80", StrEnum("Word", "a").a, b"a"],
    bytes: [b"a", b"", bytearray(b"a"), "a"],
    int: [1, -20, 2**70, True, 2.0, 2.5, IntEnum("Number", "one").one],
    float: [0.5, -0.0, math.nan, math.inf, 1, None],
    bool: [True, False, 1],
    tuple[str, int]: [("a", 1), ("b", 2), ["a", 1], ("a", True), ("\udc80", 1)],
}
"""For each hint, two usual values, followed by values that must be converted or refused."""


@st.composite
def mapped(draw):
    hints = draw(st.sampled_from([hint for hint in VALUES if hint is not float])), draw(st.sampled_from(list(VALUES)))
    sides = (st.sampled_from(VALUES[hint][:2]) | st.sampled_from(VALUES[hint]) for hint in hints)
    return hints, draw(st.lists(st.tuples(*sides), max_size=3))


@pytest.mark.reaches("accepted", "refused")
@settings(max_examples=scaled(500))
@given(mapped(), st.booleans())
def test_pairs_are_read_as_their_columns_would_be(example, was_yielded):
    hints, pairs = example
    codec, produced = PairCodec(*hints, is_pickled=False), (pair for pair in pairs) if was_yielded else pairs
    try:
        keys = codec.key.to_plain([key for key, _ in pairs], was_yielded=was_yielded)
        values = codec.value.to_plain([value for _, value in pairs], was_yielded=was_yielded)
    except BadPair as expected:
        reach("refused")
        with pytest.raises(BadPair) as raised:
            codec.read(produced)
        assert str(raised.value) == str(expected)
        return
    reach("accepted")
    *columns, key_bytes, value_bytes = codec.read(produced)
    assert repr(columns) == repr([keys, values])  # `==` would take True for 1
    assert key_bytes == codec.size_of(keys)
    assert key_bytes + value_bytes >= len(msgspec.json.encode([*keys, *keys, *values]))

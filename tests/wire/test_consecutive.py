"""The fast path that encodes a range of sequence numbers."""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st

from palm.wire.consecutive import packed_field
from palm.wire.palm_pb2 import Table


@given(st.integers(0, 2**64 - 600), st.integers(1, 600))
@example(0, 129)
@example(2**14 - 1, 2)
@example(2**64 - 600, 600)
def test_packed_field_matches_protobuf(first: int, count: int) -> None:
    values = range(first, first + count)
    assert packed_field(6, values) == Table(sequence=values).SerializeToString()

"""The metadata of jobs and messages survives encoding, and counts towards the limits of a frame."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.message import Batch
from palm.errors import BadFrame, BadRequest
from palm.wire.codec import MAX_TABLE_BYTES
from palm.wire.metadata import (
    MAX_HEADERS,
    MAX_HEADERS_BYTES,
    MAX_ID_BYTES,
    MAX_METADATA_BYTES,
    Metadata,
    encode_call_metadata,
    encode_metadata,
    metadata_of,
)
from tests.support.examples import scaled
from tests.wire.test_codec import HEADER, decoded, encoded, plain

HEADERS = st.dictionaries(st.text(min_size=1, max_size=8), st.text(max_size=8), max_size=3)


def metadata_after_round_trip(batches: list[Batch]) -> list[Metadata]:
    return [metadata_of(batch, index) for batch in decoded(encoded(batches)) for index in range(len(batch))]


@settings(max_examples=scaled(50))
@given(HEADERS, st.lists(st.none() | HEADERS, min_size=1, max_size=20))
def test_message_sees_its_own_headers_over_those_of_its_job(
    job: dict[str, str], own: list[dict[str, str] | None]
) -> None:
    header = replace(HEADER, metadata=encode_metadata(job))
    batch = plain(*[b""] * len(own), first=5, header=header)
    batch.metadata = {5 + index: encode_metadata(one) for index, one in enumerate(own) if one}
    expected = [job, *(job | (one or {}) for one in own)]
    assert [one.headers for one in metadata_after_round_trip([plain(b"", header=header), batch])] == expected


@settings(max_examples=scaled(20))
@given(st.none() | HEADERS, st.sampled_from([b"", b"0123456789abcdef"]))
def test_metadata_of_a_call_has_the_general_encoding(headers: dict[str, str] | None, trace: bytes) -> None:
    assert encode_call_metadata(headers, trace) == encode_metadata(headers, trace=trace)


@pytest.mark.parametrize("value", [1, ["unhashable"]])
def test_header_of_a_call_must_be_a_string(value: object) -> None:
    with pytest.raises(BadRequest, match="must be strings"):
        encode_call_metadata({"name": value}, b"")


def test_largest_metadata_fits_and_is_spread_over_frames() -> None:
    headers = {f"{n:03}": "x" * (MAX_HEADERS_BYTES // MAX_HEADERS - 3) for n in range(MAX_HEADERS)}
    batch = plain(*[b""] * 100)
    batch.metadata = dict.fromkeys(range(100), encode_metadata(headers, trace=bytes(16), id="i" * MAX_ID_BYTES))
    assert max(len(frame[0]) for frame in encoded([batch])) < MAX_TABLE_BYTES + 1024
    assert [one.headers for one in metadata_after_round_trip([batch])] == [headers] * 100


@pytest.mark.parametrize("count", [1, 2])
def test_oversized_metadata_is_a_bad_frame_and_malformed_metadata_is_ignored(count: int) -> None:
    batch = plain(*[b""] * count)
    batch.metadata = {0: b"\xff"}
    assert [one.headers for one in metadata_after_round_trip([batch])] == [{}] * count
    batch.metadata = {0: bytes(MAX_METADATA_BYTES + 1)}
    with pytest.raises(BadFrame, match="metadata"):
        metadata_after_round_trip([batch])

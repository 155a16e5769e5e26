"""The frames of live streams survive encoding, and inconsistent ones are rejected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.core.control import LiveReport, LiveResults
from palm.errors import BadFrame
from palm.wire.codec import Codec
from palm.wire.control import encode_control
from palm.wire.live import MAX_INLINE_BYTES, encode_live

NUMBERS = st.integers(0, 2**64 - 1)
RESULTS = st.lists(
    st.binary(max_size=5) | st.binary(min_size=1, max_size=3).map(lambda seed: seed * 20_000), max_size=4
)
LARGE = LiveResults(1, 1, 0, (bytes(MAX_INLINE_BYTES), b"more"))


@given(
    st.builds(
        LiveResults, NUMBERS, NUMBERS, NUMBERS, RESULTS.map(tuple), NUMBERS, NUMBERS, st.booleans(), st.booleans()
    )
)
def test_results_round_trip(message: LiveResults) -> None:
    assert Codec().decode(encode_live(message)) == message


@given(st.builds(LiveReport, *[NUMBERS] * 7, st.booleans()))
def test_report_round_trips(report: LiveReport) -> None:
    assert Codec().decode((encode_control(report),)) == report


@pytest.mark.parametrize(
    "frame",
    [
        encode_live(LARGE)[:1],
        (encode_live(LARGE)[0], b"too short"),
        (encode_live(LARGE._replace(results=(b"small",)))[0], b""),
        (encode_control(LiveReport(1, 1, 0, 0, 0, 0, 0)), b""),
        encode_live(LARGE._replace(results=(b"",) * 513)),
    ],
    ids=["no second part", "wrong size", "two forms", "report with a second part", "too many"],
)
def test_inconsistent_frame_is_rejected(frame) -> None:
    with pytest.raises(BadFrame):
        Codec().decode(frame)

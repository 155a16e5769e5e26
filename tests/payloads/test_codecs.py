"""Typed payloads round-trip, and decoding errors give the position of the problem."""

from __future__ import annotations

import dataclasses
import math
import subprocess
import sys
from typing import Annotated, Any, Iterator

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.payloads.codecs import BadPayload, codec_of, encode_value, items_hint, result_hint
from palm.wire import palm_pb2


@dataclasses.dataclass
class Point:
    x: int
    y: float = 0.0


class Tag(msgspec.Struct):
    name: str
    values: list[int]


@pytest.mark.parametrize("hint", [None, bytes, Any, object, bytes | None, tuple[str, bytes], type(None)])
def test_bytes_are_the_default(hint: Any) -> None:
    """With no hint, or a hint that mentions bytes, the payload is unchanged."""
    assert codec_of(hint) is None


def test_null_decodes_to_none_if_the_hint_allows_it() -> None:
    codec = codec_of(int | None)
    assert codec is not None and codec.decode(b"null") is None and codec.decode(b"1") == 1


@given(st.binary(), st.sampled_from([str, int, list[int], Point, Tag, palm_pb2.Failure]))
def test_any_bytes_decode_or_raise_bad_payload(payload: bytes, hint: Any) -> None:
    codec = codec_of(hint)
    assert codec is not None
    try:
        codec.decode(payload)
    except BadPayload as error:
        assert str(error)


def test_deep_json_is_a_bad_payload() -> None:
    """It must not overflow the stack."""
    codec = codec_of(dict)
    assert codec is not None
    with pytest.raises(BadPayload):
        codec.decode(b'{"a":' * 100_000)


def test_collection_hints_give_the_item_type() -> None:
    """Results use generator hints, and batches use list hints."""
    assert result_hint(Iterator[str]) is str and result_hint(list[str]) == list[str]
    assert items_hint(list[str]) == [str] and items_hint(tuple[int, ...]) == [int] and items_hint(str) is None
    assert items_hint(tuple[int, str]) == [int, str]


def test_pickle_is_used_only_on_request() -> None:
    """No type hint selects it."""
    codec = codec_of(None, "pickle")
    assert codec is not None and codec.decode(codec.encode({1})) == {1}
    for hint in (set, Point, object, str, dict):
        other = codec_of(hint)
        assert other is None or other.kind != "pickle"


NO_JSON = [
    (float, math.nan, "JSON cannot represent nan"),
    (list[float], [1.0, -math.inf], r"JSON cannot represent -inf, which is at \$\[1\]"),
    (dict[str, float | None], {"a": None, "b": math.nan}, r"JSON cannot represent nan, which is at \$\.b"),
    (Point, Point(1, math.inf), r"JSON cannot represent inf, which is at \$\.y"),
    (int, "7", "Expected `int`, got `str`"),
    (int, 1.5, "Expected `int`"),
    (list[int], [1, "2"], r"Expected `int`, got `str` - at `\$\[1\]`"),
    (Point, {"y": 1.0}, "missing required field `x`"),
    (Annotated[int, msgspec.Meta(ge=1)], 0, "Expected `int` >= 1"),
    (Annotated[str, msgspec.Meta(min_length=2)], "a", "length >= 2"),
    (Annotated[bytes, msgspec.Meta(max_length=2)], b"abc", "length <= 2"),
    (Annotated[bytes, msgspec.Meta(max_length=2)], "ab", "expected bytes, got str"),
]


@pytest.mark.parametrize(
    ("hint", "value", "error_text"), NO_JSON, ids=[f"{hint} {value!r}" for hint, value, _ in NO_JSON]
)
def test_value_that_violates_its_hint_is_not_encoded(hint: Any, value: Any, error_text: str) -> None:
    """It would otherwise be silently written as null or text. Decoding enforces the same bounds."""
    codec = codec_of(hint)
    assert codec is not None
    with pytest.raises((TypeError, ValueError), match=error_text):
        codec.encode(value)


@pytest.mark.parametrize(
    ("hint", "value", "written"),
    [(int, 3, b"3"), (int, 3.0, b"3"), (int, True, b"1"), (bool, 1, b"true"), (bool, 0.0, b"false"), (float, 1, b"1")],
)
def test_number_is_encoded_as_its_hinted_type(hint: Any, value: Any, written: bytes) -> None:
    """Python treats these values as equal, so returning one means the other."""
    codec = codec_of(hint)
    assert codec is not None and codec.encode(value) == written


def test_bounds_are_enforced_when_decoding() -> None:
    for hint, payload in (
        (Annotated[int, msgspec.Meta(ge=1)], b"0"),
        (Annotated[str, msgspec.Meta(min_length=2)], b"a"),
        (Annotated[bytes, msgspec.Meta(max_length=2)], b"abc"),
    ):
        codec = codec_of(hint)
        assert codec is not None
        with pytest.raises(BadPayload):
            codec.decode(payload)


def test_annotated_comment_is_not_a_constraint() -> None:
    """Text stays text, and bytes still need no codec."""
    assert codec_of(Annotated[bytes, "a picture"]) is None
    codec = codec_of(Annotated[str, "a name"])
    assert codec is not None and codec.decode(b"ann") == "ann"


def test_value_without_a_hint_uses_the_codec_of_its_type() -> None:
    message = palm_pb2.Failure(text="x")
    assert codec_of(palm_pb2.Failure).decode(encode_value(message)) == message
    assert encode_value(b"\xff") == b"\xff"
    for nothing in (bytearray(b"x"), object(), math.nan, None):
        with pytest.raises((TypeError, ValueError)):
            encode_value(nothing)


def test_pydantic_and_numpy_are_not_imported_unless_used() -> None:
    """Importing them takes half a second."""
    code = (
        "import sys, palm.server.servers; from palm.payloads.codecs import codec_of, encode_value\n"
        "codec_of(list[int]).encode([1]); encode_value({'a': 1})\n"
        "assert not {'numpy', 'pydantic', 'annotated_types'} & set(sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0

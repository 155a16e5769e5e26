"""The shortcuts for flat types give the same bytes, values and errors as the general code."""

import enum
import json
import math
from dataclasses import make_dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Literal
from unittest.mock import patch
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import numpy
import pydantic
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from palm.payloads.codecs import JsonOrBytes, codec_of
from palm.payloads.flat_types import MAX_CHECKED_ITEMS, compile_checks, dataclass_fields, flat_type, is_vector
from palm.payloads.pydantic.codec import _Codec
from palm.runtime.user_code.declarations.rpc import Parameters
from tests.support.rare_states import reach

Size = enum.Enum("Size", {"SMALL": "s", "LARGE": "l"})
ZONES = st.sampled_from([None, ZoneInfo("Europe/Paris"), *(timezone(timedelta(seconds=s)) for s in (0, 30, -3600))])
VALUES = {
    bool: st.booleans(),
    int: st.integers(),
    float: st.floats(),
    str: st.text(st.characters()) | st.sampled_from(["\ud800", '"b":', "\0" * 3000]),
    date: st.dates(),
    datetime: st.builds(datetime.replace, st.datetimes() | st.sampled_from([datetime.min, datetime.max]), tzinfo=ZONES),
    time: st.times(timezones=ZONES),
    timedelta: st.timedeltas() | st.timedeltas(timedelta(-366), timedelta(366)),
    Decimal: st.decimals(),
    UUID: st.uuids(),
    Size: st.sampled_from(Size),
    Literal[1, 2]: st.integers(0, 2),
}
MAX_BYTES = 12_000
KEEPS = "def generated(record): {extractions}; return {checks}"


@st.composite
def cases(draw):
    """Generate a flat hint, some values of its type, and one of any type."""
    hint, values = draw(st.sampled_from(list(VALUES.items())))
    if draw(st.booleans()):
        hint, values = list[hint], st.lists(values, max_size=2)
    if draw(st.booleans()):
        hint = hint | None
    return hint, [*draw(st.lists(values, min_size=4, max_size=4)), None, draw(st.one_of(*VALUES.values()))]


def outcome(function, value):
    try:
        return repr(function(value))
    except (TypeError, ValueError, OverflowError) as error:
        return type(error), str(error)


@given(cases())
def test_flat_dataclass_is_encoded_as_with_a_round_trip(case):
    hint, values = case
    flat = make_dataclass("Row", [("a", hint)])
    general = make_dataclass("Row", [("a", hint)], namespace={"__post_init__": lambda row: None})
    may_keep = compile_checks(KEEPS, dataclass_fields(flat), {}, max_bytes=MAX_BYTES)
    encode_flat, encode_general = codec_of(flat).encode, codec_of(general).encode

    for value in values:
        assert outcome(encode_flat, flat(value)) == outcome(encode_general, general(value))
        if may_keep(flat(value)):
            assert len(encode_general(general(value))) <= MAX_BYTES


@given(cases())
@example((datetime, [datetime.min.replace(tzinfo=ZoneInfo("Europe/Paris"))]))  # before the year 1 in UTC
def test_flat_model_gets_the_same_marks(case):
    hint, values = case
    validators = {"check": pydantic.field_validator("a")(lambda value: value)}
    model = pydantic.create_model("Row", a=(hint, ...), b=(int, 0), __validators__=validators)
    flat, general = _Codec(model, "result"), _Codec(model, "result")
    general._has_exact_fields = None

    assert flat._has_exact_fields is not None
    for value in values:
        row = model.model_construct(a=value)
        assert outcome(flat.encode, row) == outcome(general.encode, row)


@given(cases(), st.sampled_from(["a", "ba", "ab", "b", "ac"]))
def test_arguments_are_decoded_at_once_in_the_order_of_the_payload(case, names):
    hint, values = case
    flat, general = (Parameters(lambda a, b=0: None, [hint, hint], "f", "value") for _ in range(2))
    general._decode_at_once = None

    assert flat._decode_at_once is not None
    for value in [*values, "2024-01-01T23:59:59.9999999"]:
        payload = json.dumps(dict.fromkeys(names, msgspec.to_builtins(value))).encode()
        assert outcome(flat.decode, payload) == outcome(general.decode, payload)


class Score(float):
    pass


class Scores(list):
    pass


STRANGERS = [
    *(math.nan, math.inf, -math.inf, 1.7e308, -0.0, 5e-324, 3, 2**53 + 1, 10**400, True, None, "1.5", b"1", [1.5]),
    *(Decimal("1.5"), Score(1.5), numpy.float32(0.1), numpy.float64(0.1), numpy.float64("nan"), msgspec.Raw(b"1.5")),
]
VECTOR_HINTS = [
    *(list[float], list[float] | None, list[float | None], list[int], list[str], tuple[float, ...], JsonOrBytes),
    Annotated[list[float], msgspec.Meta(max_length=MAX_CHECKED_ITEMS + 2)],
    list[Annotated[float, msgspec.Meta(ge=0)]],
]


@st.composite
def vectors(draw):
    """Generate a sequence of floats that is about as long as a vector, with at most two items of another kind."""
    floats = draw(st.lists(st.floats(allow_nan=False, allow_infinity=False), min_size=1, max_size=5))
    items = (floats * 40)[: MAX_CHECKED_ITEMS + draw(st.sampled_from([8, 1, 0]))]
    for stranger in draw(st.lists(st.sampled_from(STRANGERS), max_size=2)):
        items[draw(st.sampled_from([0, 7, -1]))] = stranger
    return draw(st.sampled_from([list, list, list, tuple, Scores]))(items)


def vector_outcomes(vector):
    """Encode the vector with each hint: alone, in a dataclass and in a pydantic model."""
    outcomes = [outcome(codec_of(hint, role="result").encode, vector) for hint in VECTOR_HINTS]
    for hint in VECTOR_HINTS[:5]:
        row = make_dataclass("Row", [("a", hint)])
        outcomes.append(outcome(codec_of(row).encode, row(vector)))
    model = pydantic.create_model("Row", a=(list[float], ...))
    return [*outcomes, outcome(_Codec(model, "result").encode, model.model_construct(a=vector))]


@pytest.mark.reaches("a vector", "a list that is not one")
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@given(vectors())
@example([0.5] * 40 + [math.nan])
@example([0.5] * 40 + [True])
@example([0.5] * 40 + [math.inf, -math.inf])
def test_vector_is_encoded_as_with_a_round_trip(vector):
    reach("a vector" if is_vector(vector) else "a list that is not one")
    with (
        patch("palm.payloads.json_codec.is_vector", return_value=False),
        patch("palm.payloads.flat_types.is_vector", return_value=False),
    ):
        expected = vector_outcomes(vector)

    assert vector_outcomes(vector) == expected


def test_enum_that_runs_code_for_unknown_values_is_not_flat():
    class Lenient(enum.Enum):
        OTHER = "other"

        @classmethod
        def _missing_(cls, value):
            return cls.OTHER

    assert flat_type(Lenient) is None

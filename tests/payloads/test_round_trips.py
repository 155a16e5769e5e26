"""A value arrives as it was sent or is refused, for all supported types and their nestings, in both directions."""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import subprocess
import sys
import uuid
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar

import msgspec
import numpy
import pandas
import pyarrow
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from palm.messaging.payloads import ResultDecoder, encoded_payload
from palm.payloads.codecs import BadPayload, codec_of, encode_value, form_of
from palm.payloads.json_codec import json_codec
from palm.runtime.user_code.declarations.type_hints import with_codec
from palm.runtime.user_code.results.routing import RefusedResult
from tests.support.examples import scaled


class Colour(enum.StrEnum):
    RED = "red"
    ONE = "1"


class Level(enum.IntEnum):
    LOW = 1


class Order(pydantic.BaseModel):
    count: int = pydantic.Field(1, validation_alias="quantity")
    note: str = pydantic.Field("", serialization_alias="remark")


class Strict(pydantic.BaseModel, extra="forbid"):
    count: int = pydantic.Field(validation_alias="quantity")


@dataclasses.dataclass
class Parcel:
    order: Order
    label: bytes


TEXT = st.text() | st.sampled_from(["123", "null", "true", "[1]", '"a"', ""])
ORDERS = st.builds(Order, quantity=st.integers(), note=TEXT)
ZONES = st.sampled_from([None, datetime.UTC, datetime.timezone(datetime.timedelta(hours=5, minutes=30))])
Typed = tuple[Any, st.SearchStrategy[Any]]

LEAVES: list[Typed] = [
    (str, TEXT),
    (int, st.integers()),
    (bool, st.booleans()),
    (float, st.floats(allow_nan=False, allow_infinity=False)),
    (int | str, st.integers() | TEXT),
    (NewType("UserId", str), st.sampled_from(["123", "ann", "null"])),
    (Literal["a", "1"], st.sampled_from(["a", "1"])),
    (Colour, st.sampled_from(Colour)),
    (Level, st.sampled_from(Level)),
    (uuid.UUID, st.uuids()),
    (decimal.Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (datetime.date, st.dates()),
    (datetime.time, st.times()),
    (datetime.datetime, st.datetimes(timezones=ZONES)),
    (datetime.timedelta, st.timedeltas(datetime.timedelta(-9999), datetime.timedelta(9999))),
    (dict[str, bytes], st.dictionaries(TEXT, st.binary(), max_size=2)),
    (frozenset[int], st.frozensets(st.integers(), max_size=3)),
]
MODELS: list[Typed] = [
    (Order, ORDERS),
    (Strict, st.builds(Strict, quantity=st.integers())),
    (Parcel, st.builds(Parcel, ORDERS, st.text().map(str.encode))),
]


def nestings(inner: Typed) -> st.SearchStrategy[Typed]:
    hint, values = inner
    record = dataclasses.make_dataclass("Record", [("field", hint)])
    return st.sampled_from(
        [
            (list[hint], st.lists(values, max_size=3)),
            (tuple[hint, ...], st.lists(values, max_size=3).map(tuple)),
            (dict[str, hint], st.dictionaries(TEXT, values, max_size=3)),
            (dict[int, hint], st.dictionaries(st.integers(-9, 9), values, max_size=3)),
            (record, st.builds(record, values)),
        ]
    )


def more_nestings(inner: Typed) -> st.SearchStrategy[Typed]:
    hint, values = inner
    struct, row = msgspec.defstruct("Struct", [("field", hint)]), NamedTuple("Row", [("field", hint)])
    return nestings(inner) | st.sampled_from(
        [
            (list[hint | None], st.lists(values | st.none(), max_size=3)),
            (struct, st.builds(struct, values)),
            (row, st.builds(row, values)),
            (TypedDict("Entry", {"field": hint}), st.fixed_dictionaries({"field": values})),
        ]
    )


TYPES = st.recursive(st.sampled_from(LEAVES), lambda inner: inner.flatmap(more_nestings), max_leaves=3) | st.recursive(
    st.sampled_from(MODELS), lambda inner: inner.flatmap(nestings), max_leaves=3
)


def as_argument(value: Any, hint: Any) -> Any:
    codec = codec_of(hint)
    assert codec is not None
    return codec.decode(encoded_payload(value, 1 << 20, "it", form_of(hint)))


def as_result(value: Any, hint: Any, returns: Any) -> Any:
    codec, values = codec_of(hint), ResultDecoder(returns)
    assert codec is not None
    values.source_form = form_of(hint)
    return values.decode(0, codec.encode(value), "stage")


@settings(max_examples=scaled(200), deadline=None)
@given(st.data())
def test_value_arrives_equal_in_both_directions(data: st.DataObject) -> None:
    hint, values = data.draw(TYPES)
    value = data.draw(values)
    for got in as_argument(value, hint), as_result(value, hint, hint):
        assert got == value and type(got) is type(value)


PARCEL = Parcel(Order(quantity=2), b"label")


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict[str, dict[str, Parcel]], {"a": {"b": PARCEL}}),
        (list[list[Parcel]], [[], [PARCEL]]),
        (list[Parcel | None], [None, PARCEL]),
        (list[tuple[int, Parcel]], [(1, PARCEL)]),
    ],
)
def test_deeply_nested_pydantic_dataclass_keeps_its_bytes(hint: Any, value: Any) -> None:
    assert as_argument(value, hint) == value


def test_value_that_contains_itself_is_refused() -> None:
    value: dict[str, Any] = {}
    value["self"] = value
    with pytest.raises(TypeError, match="cannot be encoded as JSON"):
        encode_value(value)


@given(TEXT)
def test_text_result_stays_text_under_a_wider_hint(text: str) -> None:
    assert as_result(text, str, int | str) == as_result(text, int | str, str) == text


@pytest.mark.parametrize("value", [Colour.RED, uuid.UUID(int=1), datetime.date(2026, 1, 2)])
def test_string_like_value_gains_no_quotes(value: Any) -> None:
    assert as_argument(value, str) == as_result(value, type(value), str) == str(value)


def test_json_written_by_the_caller_decodes_as_before() -> None:
    assert as_argument("[1]", list[int]) == [1] and as_argument('"red"', Colour) is Colour.RED
    assert as_argument(b"123", int | str) == 123 and as_argument(b'"a"', str) == '"a"'


@settings(max_examples=30, deadline=None)
@given(arrays.arrays(arrays.scalar_dtypes(), arrays.array_shapes(min_dims=0, min_side=0, max_side=3)))
def test_array_keeps_its_dtype_shape_and_bits(array: Any) -> None:
    for got in as_argument(array, numpy.ndarray), as_result(array, numpy.ndarray, numpy.ndarray):
        assert (got.dtype, got.shape, got.tobytes()) == (array.dtype, array.shape, array.tobytes())


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Event(pydantic.BaseModel):
    when: str | datetime.date


@pytest.mark.parametrize(
    ("hint", "value", "reason"),
    [
        (Login, Login(password="harbour"), r"secret at \$.password would arrive as asterisks"),
        (list[Login], [Login(password="harbour")], "would arrive as asterisks"),
        (Event, Event(when=datetime.date(2026, 1, 2)), r"date at \$.when would arrive as a different str"),
        (numpy.ndarray, numpy.ma.masked_equal([1.0, -9.0], -9.0), "would lose its mask"),
        (numpy.ndarray, pyarrow.array([1, None]), "would lose its nulls"),
        (list[int], [numpy.datetime64(1, "ns")], "would become a plain integer"),
        (pandas.DataFrame, pandas.DataFrame({"a": [1, "x"]}), "Arrow cannot represent"),
        (pandas.DataFrame, pandas.DataFrame({"a": [{"x": 1}, {"y": 2}]}), "would change column 'a'"),
    ],
)
def test_value_that_would_change_is_refused_in_both_directions(hint: Any, value: Any, reason: str) -> None:
    with pytest.raises(TypeError, match=reason):
        as_argument(value, hint)
    with pytest.raises((TypeError, ValueError), match=reason) as caught:
        as_result(value, hint, hint)
    assert "harbour" not in str(caught.value)


def test_model_may_ask_for_a_change() -> None:
    class Account(pydantic.BaseModel):
        password: pydantic.SecretStr
        hidden: int = pydantic.Field(0, exclude=True)
        extra: dict[str, Any]

        @pydantic.field_serializer("password")
        def reveal(self, secret: pydantic.SecretStr) -> str:
            return secret.get_secret_value()

    got = as_argument(Account(password="harbour", hidden=1, extra={"a": (1,)}), Account)
    assert (got.password.get_secret_value(), got.hidden, got.extra) == ("harbour", 0, {"a": [1]})


def test_validators_and_assignments_are_not_mistaken_for_losses() -> None:
    class Hop(pydantic.BaseModel):
        name: str
        day: datetime.date

        @pydantic.field_validator("name")
        @classmethod
        def trim(cls, name: str) -> str:
            return name.strip()

    hop = Hop(name="", day=datetime.date.min)
    hop.name, hop.day = " a ", "2026-01-02"
    got = as_argument(hop, Hop)
    assert (got.name, got.day) == ("a", datetime.date(2026, 1, 2))


def test_tables_keep_their_index_dtypes_and_missing_values() -> None:
    frame = pandas.DataFrame(
        {
            "count": pandas.array([1, None], "Int64"),
            "price": [0.5, numpy.nan],
            "name": ["a", None],
            "kind": pandas.Categorical(["x", "y"], ordered=True),
            "at": pandas.to_datetime(["2026-01-02", None], utc=True),
            "tags": [["a"], []],
        },
        pandas.Index([7, 3], name="id"),
    )
    for one in frame, frame.iloc[:0], pandas.DataFrame([[1, 2]]):
        pandas.testing.assert_frame_equal(as_argument(one, pandas.DataFrame), one)
        pandas.testing.assert_frame_equal(as_result(one, pandas.DataFrame, pandas.DataFrame), one)
    table = pyarrow.table({"a": [1, None], "b": [[1.5], None]})
    assert as_argument(table, pyarrow.Table).equals(table)
    with pytest.raises(BadPayload, match="not an Arrow IPC stream"):
        as_argument(encode_value(table)[:-20], pyarrow.Table)


@pytest.mark.long
def test_pandas_extension_types_survive_in_a_new_process() -> None:
    frame = pandas.DataFrame({"month": pandas.period_range("2026-01", periods=1), "bin": pandas.interval_range(0, 1)})
    code = (
        "import sys, pandas; from palm.payloads.codecs import codec_of\n"
        "print(*codec_of(pandas.DataFrame).decode(sys.stdin.buffer.read()).dtypes)"
    )
    printed = subprocess.run([sys.executable, "-c", code], input=encode_value(frame), capture_output=True).stdout
    assert printed.decode().strip() == " ".join(map(str, frame.dtypes))


Item = TypeVar("Item")


@dataclasses.dataclass
class Box(Generic[Item]):
    item: Item


def test_generic_class_of_bytes_is_json() -> None:
    assert as_argument(Box(b"\xff"), Box[bytes]) == Box(b"\xff")


def test_list_that_a_validator_would_change_again_is_refused() -> None:
    hashed = pydantic.AfterValidator(lambda codes: [f"#{code}" for code in codes])
    recovery = pydantic.create_model("Recovery", codes=(Annotated[list[str], hashed], ...))
    with pytest.raises(BadPayload, match=r"\$.codes has been through its validator"):
        as_argument(recovery(codes=["a"]), recovery)


@pytest.mark.parametrize(
    ("hint", "value", "change"),
    [
        (bytes, b"secret", lambda value: b"#" + value),
        (list[str], ["a"], lambda codes: [f"#{code}" for code in codes]),
        (dict[int, bytes] | None, {1: b"a"}, lambda keys: {id: b"#" + key for id, key in keys.items()}),
        (datetime.datetime, datetime.datetime(2026, 1, 1), lambda at: at + datetime.timedelta(hours=1)),
        (uuid.UUID, uuid.UUID(int=1), lambda id: uuid.uuid5(id, "alias")),
        (bool, True, lambda flag: not flag),
        (list[Any], ["2026-01-02"], lambda days: [datetime.date.fromisoformat(day) for day in days]),
    ],
)
def test_validator_takes_effect_once_in_a_result(hint: Any, value: Any, change: Any) -> None:
    model = pydantic.create_model("Model", field=(Annotated[hint, pydantic.AfterValidator(change)], ...))
    payload = codec_of(model, role="result").encode(model(field=value))
    assert ResultDecoder(model).decode(0, payload, "stage").field == change(value)


def test_set_in_another_order_is_not_taken_for_a_changed_field() -> None:
    model = pydantic.create_model("Model", ids=(Annotated[set[int], pydantic.AfterValidator(lambda ids: ids)], ...))
    # These collide in the hash table, so each round trip swaps them.
    assert as_argument(model(ids=[7, 15]), model).ids == {7, 15}


@pytest.mark.parametrize("hint", [dict, dict[str, int], dict[int | str, int]])
def test_result_whose_keys_would_collide_is_refused(hint):
    encode = codec_of(hint, role="result").encode
    with pytest.raises(TypeError, match="two keys of a dict would become the same string"):
        encode({1: 1, "1": 2})
    assert encode({1: 1, "2": 2}) == b'{"1":1,"2":2}'


@pytest.mark.parametrize("value", [{1: 1, "1": 2}, [{1: 1, "1": 2}], {"a": {1.5: 1, "1.5": 2}}])
def test_value_without_a_hint_whose_keys_would_collide_is_refused(value):
    with pytest.raises(TypeError, match="two keys of a dict would become the same string"):
        encode_value(value)


def test_model_that_was_assigned_the_wrong_type_is_refused_by_its_receiver():
    class Line(pydantic.BaseModel):
        count: int

    line, codec = Line(count=6), codec_of(Line, role="result")
    line.count = "six"
    with pytest.raises(BadPayload, match=r"valid integer.* at `\$.count`"):
        codec.decode(codec.encode(line))


def test_equal_sets_are_the_same_reduction_key():
    encode = codec_of(frozenset[int], role="key").encode
    assert encode(frozenset([0, 8, 16])) == encode(frozenset([16, 8, 0])) == b"[0,8,16]"
    encode = codec_of(tuple[int, frozenset[str]], role="key").encode
    assert encode((1, frozenset("hgfedcba"))) == b'[1,["a","b","c","d","e","f","g","h"]]'


@dataclasses.dataclass
class Flat:
    count: int
    price: float
    name: str
    is_paid: bool = False


@dataclasses.dataclass
class CheckedFlat(Flat):
    def __post_init__(self) -> None:
        """Keep this class off the fast path for flat dataclasses."""


@settings(max_examples=scaled(100))
@given(
    st.builds(Flat, st.integers(), st.floats(), st.text(st.characters()), st.booleans()),
    st.dictionaries(
        st.sampled_from(["count", "price", "name", "is_paid"]),
        st.sampled_from([None, True, 1, 1.0, "null", "\ud800", b"x", Colour.RED, decimal.Decimal(1)]),
        max_size=1,
    ),
)
def test_a_flat_dataclass_is_encoded_like_any_other(row: Flat, changes: dict[str, Any]) -> None:
    def encoded(cls: type) -> bytes | type:
        try:
            return json_codec(cls, "row", "value").encode(cls(**vars(row) | changes))
        except (TypeError, ValueError) as error:
            return type(error)

    assert encoded(Flat) == encoded(CheckedFlat)


@settings(max_examples=scaled(60))
@given(
    st.sampled_from([Flat, Order, int, bool, str, list[int], dict[str, int], int | None]),
    st.sampled_from([b"1", b"x"]),
    st.sampled_from([None, 1, 10**30, True, 1.0, "x", [1], ["x"], {"a": 1}, Flat(1, 1.0, ""), Flat(1, 1, ""), Order()]),
)
def test_a_plain_function_is_wrapped_like_an_async_one(hint: Any, payload: bytes, value: Any) -> None:
    def plain(number):
        return value

    async def awaited(number):
        return value

    def outcome(function: Any) -> Any:
        function.__annotations__ = {"number": int, "return": hint}
        try:
            result = with_codec(function, "f")(payload)
            return result.send(None) if function is awaited else result
        except StopIteration as stop:
            return stop.value
        except RefusedResult as refused:
            return repr(refused), vars(refused)

    assert outcome(plain) == outcome(awaited)

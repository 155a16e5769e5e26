"""A generated model arrives as pydantic reads its own JSON, with the sender's unset fields at every depth."""

import dataclasses
import datetime
import decimal
import itertools
import json
import uuid
from typing import Annotated, Any, Literal

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.payloads.codecs import BadPayload
from palm.payloads.pydantic.codec import pydantic_codec
from tests.support.examples import scaled

NAMES = ["a", "b", "count", "é"]
"""So few that models at different depths, and dicts, share their keys."""
TEXT = st.sampled_from(["", "a", "{", '","a":1', ',"b":', '\\"a', "\t"])
JSON = st.recursive(st.integers(0, 1) | TEXT, lambda part: st.dictionaries(st.sampled_from(NAMES), part), max_leaves=3)
LEAVES = [
    (int, st.integers(0, 1)),
    (bool, st.booleans()),
    (float, st.sampled_from([0.0, 1.0, 1e-7, 0.1])),
    (str, TEXT),
    (str | None, st.none() | TEXT),
    (Literal["x", "y"], st.sampled_from("xy")),
    (decimal.Decimal, st.sampled_from([decimal.Decimal("1.50"), decimal.Decimal(1)])),
    (datetime.datetime, st.sampled_from([datetime.datetime(2020, 1, 1), datetime.datetime(2021, 2, 3, 4, 5)])),
    (datetime.timedelta, st.sampled_from([datetime.timedelta(1), datetime.timedelta(400)])),
    (uuid.UUID, st.uuids()),
    (Annotated[str, pydantic.AfterValidator(lambda text: text.lower())], TEXT),
    (dict[str, Any], st.dictionaries(st.sampled_from(NAMES), JSON, max_size=2)),
    (bytes, st.sampled_from([b"", b"ab"])),
]
NUMBERS = itertools.count()


@st.composite
def hints(draw, depth):
    """Generate a hint, and a strategy for its values."""
    shape = draw(st.sampled_from(["leaf", "leaf", "model", "list", "list", "dict", "optional", "tuple", "dataclass"]))
    if shape == "leaf" or not depth:
        return draw(st.sampled_from(LEAVES))
    hint, values = draw(models(depth - 1))
    if shape == "list":
        return list[hint], st.lists(values, max_size=3)
    if shape == "dict":
        return dict[str, hint], st.dictionaries(st.sampled_from(NAMES), values, max_size=2)
    if shape == "optional":
        return hint | None, st.none() | values
    if shape == "tuple":
        return tuple[int, hint], st.tuples(st.integers(0, 1), values)
    if shape == "dataclass":
        holder = dataclasses.make_dataclass(f"Holder{next(NUMBERS)}", [("a", hint)])
        return holder, st.builds(holder, values)
    return hint, values


@st.composite
def models(draw, depth):
    fields, required, optional = {}, {}, {}
    for name in draw(st.lists(st.sampled_from(NAMES), min_size=1, unique=True)):
        hint, values = draw(hints(depth))
        default = draw(st.sampled_from(["none", "value", "value", "factory"]))
        key = draw(st.sampled_from([name, name, name, f"{name}-alias"]))
        options = {} if key == name else {"alias": key}
        if default == "value":
            options["default"] = draw(values)
        elif default == "factory":  # like uuid4, it gives the receiver another value
            options["default_factory"] = itertools.cycle([draw(values), draw(values)]).__next__
        fields[name] = hint, pydantic.Field(**options)
        (required if default == "none" else optional)[key] = values
    model = pydantic.create_model(f"Model{next(NUMBERS)}", **fields)
    return model, st.fixed_dictionaries(required, optional=optional).map(lambda given: model(**given))


def set_fields(value):
    if isinstance(value, pydantic.BaseModel):
        return value.model_fields_set, set_fields(dict(value))
    if dataclasses.is_dataclass(value):
        return set_fields(vars(value))
    if isinstance(value, dict):
        return {key: set_fields(item) for key, item in value.items()}
    return list(map(set_fields, value)) if isinstance(value, list | tuple) else None


@settings(max_examples=scaled(240), deadline=None)
@given(st.data(), models(2), st.sampled_from(["argument", "result", "value"]))
def test_model_arrives_as_pydantic_reads_it_with_its_unset_fields(data, generated, role):
    model, values = generated
    sent, codec = data.draw(values), pydantic_codec(model, "JSON", role)
    expected = model.model_validate_json(sent.model_dump_json(by_alias=True))

    payload = codec.encode(sent)
    received = codec.decode(payload)

    assert received.model_dump() == expected.model_dump()
    assert set_fields(received) == set_fields(sent)
    assert model.model_validate(json.loads(payload)).model_dump() == expected.model_dump()  # without the marks


class Item(pydantic.BaseModel, frozen=True):
    name: str
    count: int = 1


class Line(pydantic.BaseModel, frozen=True):
    name: str
    count: int = 1
    ticket: int = pydantic.Field(default_factory=NUMBERS.__next__)  # like uuid4, it gives the receiver another value
    wait: datetime.timedelta = datetime.timedelta(400)  # PALM rewrites pydantic's JSON for this duration


LINES = st.lists(
    st.fixed_dictionaries(
        {"name": st.text("abc", max_size=2)},
        optional={"count": st.integers(1, 2), "ticket": st.integers(0, 1), "wait": st.sampled_from([1, 4e7, 5e7])},
    ).map(Line.model_validate),
    unique_by=lambda line: line.name,
    max_size=5,
)


def by_name(lines):
    return sorted(lines, key=lambda line: line.name)


def sort_in_place(order):
    order.lines.sort(key=lambda line: line.name)
    return order


def rewritten(lines):
    return [{**line.model_dump(), "label": line.name * 2} for line in by_name(lines) if line.name != "c"]


Unsorted = pydantic.create_model("Unsorted", lines=(list[Line], []))
SortedByModel = pydantic.create_model(
    "SortedByModel",
    __base__=Unsorted,
    __validators__={"sort": pydantic.model_validator(mode="after")(sort_in_place)},
)


def with_lines(kind):
    """Return a function that builds the model without its validators, as if the lines had been appended."""
    return lambda lines: kind.model_construct(lines=lines)


REARRANGED = {  # a hint, and a function that builds its value from lines
    "set": (frozenset[Line], frozenset),
    "validator": (Annotated[list[Line], pydantic.AfterValidator(by_name)], list),
    "serializer": (Annotated[list[Line], pydantic.PlainSerializer(by_name)], list),
    "rewriting serializer": (Annotated[list[Line], pydantic.PlainSerializer(rewritten)], list),
    "model validator": (SortedByModel, with_lines(SortedByModel)),
    "parent's validator": (Annotated[Unsorted, pydantic.AfterValidator(sort_in_place)], with_lines(Unsorted)),
    "dict": (
        Annotated[dict[int, Line], pydantic.PlainSerializer(lambda lines: dict(sorted(lines.items())))],
        lambda lines: {-number: line for number, line in enumerate(lines)},
    ),
}


def lines_in(value):
    if isinstance(value, Line):
        return {value.name: value.model_dump(exclude_unset=True)}
    items = vars(value) if isinstance(value, pydantic.BaseModel) else value
    return {
        name: line
        for item in (items.values() if isinstance(items, dict) else items)
        for name, line in lines_in(item).items()
    }


@pytest.mark.parametrize("how", REARRANGED)
@settings(max_examples=scaled(80), deadline=None)
@given(lines=LINES, is_field=st.booleans())
def test_unset_fields_stay_with_their_model_when_items_move(how, lines, is_field):
    hint, build = REARRANGED[how]
    sent = build(lines)
    if is_field:
        hint = pydantic.create_model("Holder", held=(hint, None))
        sent = hint.model_construct(held=sent)
    expected = lines_in([line for line in lines if line.name != "c" or how != "rewriting serializer"])
    codec = pydantic_codec(hint, "JSON", "argument")

    assert lines_in(codec.decode(codec.encode(sent))) == expected


def test_receiver_with_other_defaults_gets_the_senders_values():
    class Sent(pydantic.BaseModel):
        first: Item
        second: Item

    class Newer(pydantic.BaseModel):
        name: str
        unit: str = "piece"
        count: int = 2

    class Received(pydantic.BaseModel):
        first: Newer
        second: dict[str, Any]

    payload = pydantic_codec(Sent, "JSON", "result").encode(Sent(first=Item(name="a"), second=Item(name="b")))
    received = pydantic_codec(Received, "JSON", "result").decode(payload)

    assert received.model_dump(exclude_unset=True) == {"first": {"name": "a"}, "second": {"name": "b", "count": 1}}
    assert received.first.count == 1


def model_with_validator(hint, validator):
    return pydantic.create_model("Post", tags=(Annotated[hint, pydantic.AfterValidator(validator)], ...))


TAGS = st.lists(st.integers(0, 200).map(lambda number: number * 8))  # these collide in a small set
REORDERING = [
    (list[int], lambda tags: list(set(tags)), TAGS),
    (list[int], lambda tags: tags[::-1], TAGS),
    (tuple[int, ...], lambda tags: tuple(set(tags)), TAGS),
    (list[Item], lambda items: list(set(items)), st.lists(st.builds(Item, name=st.text("abc"), count=st.just(2)))),
    (
        dict[str, list[int]],
        lambda groups: {key: list(set(tags)) for key, tags in groups.items()},
        st.dictionaries(TEXT, TAGS),
    ),
]


@pytest.mark.parametrize(("hint", "validator", "values"), REORDERING)
@settings(max_examples=scaled(120), deadline=None)
@given(data=st.data())
def test_server_accepts_a_validator_that_changes_only_the_order(hint, validator, values, data):
    """The list has the sender's order, unless the validator settles on one of its own."""
    model = model_with_validator(hint, validator)
    sent, codec = model(tags=data.draw(values)), pydantic_codec(model, "JSON", "argument")
    once = validator(sent.tags)

    assert codec.decode(codec.encode(sent)).tags == (once if validator(once) == once else sent.tags)


def test_server_refuses_a_validator_that_keeps_changing_the_items():
    model = model_with_validator(list[int], lambda tags: [*reversed(tags), 0])
    codec = pydantic_codec(model, "JSON", "argument")

    with pytest.raises(BadPayload, match=r"\$\.tags has been through its validator"):
        codec.decode(codec.encode(model(tags=[1, 2])))

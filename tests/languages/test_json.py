"""Java's JSON, compared with Python's. One server process handles all tests."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pydantic
import pytest

from palm import Client, MessageFailed
from palm.payloads.codecs import encode_value
from tests.languages.conftest import JAVA_COMMAND
from tests.languages.generated_values import Generator, paths_in, replaced
from tests.languages.test_typed import assert_rejected, simulated_client

pytestmark = pytest.mark.long

KEYED = ("byText", "byNumber", "byId", "keyed")
OPTIONAL = ("note", "next")


@pytest.fixture(scope="module")
def client(classes: str) -> Iterator[Client]:
    command = [*JAVA_COMMAND, "-Duser.timezone=America/Lima", "-cp", classes, "Values"]
    with simulated_client(command, "values") as made:
        yield made


def echo(client: Client, function: str, value: Any) -> Any:
    return json.loads(client.call(f"values.{function}", value))


@pytest.mark.parametrize("function", ["all", "bean"])
def test_generated_values_come_back_with_the_bytes_that_python_writes(client: Client, function: str) -> None:
    generate = getattr(Generator(1), function)
    payloads = [encode_value(generate()) for _ in range(200)]
    for sent, received in zip(payloads, client.map(payloads, f"values.{function}", ordered=True), strict=True):
        assert received.split(b",") == sent.split(b",")


@pytest.mark.parametrize("function", ["all", "bean"])
def test_every_wrong_or_missing_part_is_rejected_with_its_location(client: Client, function: str) -> None:
    """Each kind of part is replaced by null and by each other JSON type, and each field is left out."""
    generate, cases = getattr(Generator(2), function), {}
    for value in (json.loads(encode_value(generate() | {"next": None})) for _ in range(10)):
        for path, part in paths_in(value):
            kind = tuple(
                "*" if isinstance(step, int) or (i and path[i - 1] in KEYED) else step for i, step in enumerate(path)
            )
            if part is None or "anything" in path:
                continue
            for wrong in (None, ..., True, 7, "7", [], {}):
                is_optional = path[-1] in OPTIONAL or kind == ("gaps", "*")
                is_valid = {
                    type(None): is_optional,
                    type(...): is_optional or kind[-1] == "*",
                    int: type(part) in (int, float) or path[-1] == "amount",
                }.get(type(wrong), type(wrong) is type(part))
                if not is_valid:
                    cases[kind, repr(wrong)] = path, wrong, encode_value(replaced(value, path, wrong))
    payloads = [payload for *_, payload in cases.values()]
    outcomes = client.map(payloads, f"values.{function}", ordered=True, errors="yield")
    for (path, wrong, _), outcome in zip(cases.values(), outcomes, strict=True):
        steps = "".join(
            f"[{step}]" if isinstance(step, int) else f".{step}" for step in path[: -1 if wrong is ... else None]
        )
        assert type(outcome) is MessageFailed, (path, wrong)
        assert (f"missing field {path[-1]}" if wrong is ... else "expected ") in str(outcome), (path, wrong)
        assert str(outcome).endswith(f" at ${steps}"), (path, wrong)
    assert len(cases) > 60


def test_times_are_not_converted_between_local_and_zoned(client: Client) -> None:
    bean = Generator(3).bean()
    zoned, local = datetime(2030, 1, 2, tzinfo=UTC), datetime(2030, 1, 2)
    assert_rejected(client, "values.bean", replaced(bean, ("times", "local"), zoned), "without a UTC offset")
    for field in ("offset", "date", "timestamp"):
        assert_rejected(client, "values.bean", replaced(bean, ("times", field), local), "with a UTC offset")


def test_bean_may_omit_fields_that_have_a_default_or_are_nullable(client: Client) -> None:
    complete = {"name": "a", "retries": 3, "tags": [], "note": None, "title": None, "rank": None, "titled": False}
    complete |= {"gaps": [None], "nickname": None}
    assert echo(client, "defaults", {"name": "a"}) == echo(client, "defaults", complete) == complete
    assert_rejected(client, "values.defaults", {}, "missing field name at $")
    assert_rejected(client, "values.defaults", {"name": "a", "retries": None}, "got null at $.retries")


def test_jacksons_annotations_apply(client: Client) -> None:
    attachments = [{"kind": "nothing"}, {"data": "/wA=", "extra": 2**40, "kind": "blob"}]
    value = {"due_day": "29.02.2024", "big_id": "7", "sku": "T-1", "colour": "red", "attachments": attachments}
    assert echo(client, "annotated", value | {"number": 4, "secret": "x"}) == value | {"n": 4, "twice": 8}
    assert_rejected(client, "values.annotated", value, "missing field n at $")
    assert_rejected(client, "values.annotated", value | {"n": 1, "colour": "RED"}, "one of [red] at $.colour")
    incomplete = value | {"n": 1, "attachments": [{"extra": 1, "kind": "blob"}]}
    assert_rejected(client, "values.annotated", incomplete, "missing field data at $.attachments[0]")
    assert echo(client, "flat", {"home_city": "Vigo", "more": 1})["home_city"] == "Vigo"
    assert_rejected(client, "values.flat", {"more": 1}, "missing field home_city")


@pytest.mark.parametrize("is_own_mapper", [False, True])
def test_type_ids_and_object_ids_are_written_back(client: Client, is_own_mapper: bool) -> None:
    """The result's type argument is erased at run time."""
    page = {"items": [{"kind": "nothing"}], "first": {"kind": "blob", "data": "", "extra": None}}
    folders = [{"first": page["first"]}]
    client.call("values.ownMapper", is_own_mapper)
    try:
        assert echo(client, "attachments", page) == page
        assert echo(client, "folders", folders) == folders
        assert echo(client, "ring", {"@id": 1, "next": 1}) == {"@id": 1, "next": 1}
    finally:
        client.call("values.ownMapper", False)


@pytest.mark.parametrize("function", ["all", "bean"])
def test_last_value_of_a_repeated_key_counts_as_in_python(client: Client, function: str) -> None:
    generator = Generator(5)
    values = [encode_value(getattr(generator, function)()) for _ in range(50)]
    payloads = [generator.with_repeated_keys(json.loads(value)) for value in values]
    assert list(map(json.loads, payloads)) == list(map(json.loads, values))
    assert list(client.map(payloads, f"values.{function}", ordered=True)) == values


def test_repeated_key_hides_neither_a_mismatch_nor_the_mark_of_bytes(client: Client) -> None:
    assert_rejected(client, "values.price", '{"netAmount":1,"receipt":"","netAmount":true}', "got true at $.netAmount")
    price = pydantic.create_model("Price", netAmount=(Decimal, ...), receipt=(bytes, ...))
    sent = price(netAmount=Decimal("1.50"), receipt=b"abcd")
    assert client.call("values.price", b'{"receipt":7,' + encode_value(sent)[1:], returns=price) == sent


def test_pydantics_bytes_are_recognized_before_the_type_id(client: Client) -> None:
    """Jackson buffers the fields that precede a type id."""
    blob = pydantic.create_model("Blob", data=(bytes, ...), extra=(int, ...), kind=(str, ...))
    fields = {"n": 1, "due_day": "29.02.2024", "big_id": "7", "sku": "T", "colour": "red"}
    types = {name: (type(value), ...) for name, value in fields.items()}
    model = pydantic.create_model("Annotated", attachments=(list[blob], ...), **types)
    sent = model(**fields, attachments=[blob(data=b"abcd", extra=1, kind="blob")])
    assert client.call("values.annotated", sent, returns=model) == sent


@pytest.mark.parametrize(
    "template", ['{"decimal":N}', '{"decimal":"N"}', '{"quoted":"N"}', '{"decimals":{"N":1}}', '{"integers":{"N":1}}']
)
def test_number_has_one_length_limit_whether_it_is_quoted_or_not(client: Client, template: str) -> None:
    """Converting a longer one would take quadratic time."""
    assert echo(client, "numbers", template.replace("N", "7" * 4300))
    assert_rejected(client, "values.numbers", template.replace("N", "7" * 4301), "(4301) exceeds the maximum")


def test_tree_or_path_is_one_result_although_it_is_iterable(client: Client) -> None:
    for tree in ({"a": 1, "b": [2, None]}, [1, 2], {}, 7):
        assert echo(client, "tree", tree) == tree
        assert isinstance(tree, list) or echo(client, "untypedTree", tree) == tree
    assert echo(client, "path", "/no/such") == "file:///no/such"


@pytest.mark.parametrize("function", ["elements", "untypedTree", "branches"])
def test_array_node_is_a_result_for_each_element(client: Client, function: str) -> None:
    for array in ([], [[1]], [{"a": 1}, "x", None, 2.5]):
        assert [json.loads(result) for result in client.stream(f"values.{function}", array)] == array


def test_inherited_generic_types_are_those_that_the_server_chose(client: Client) -> None:
    one = UUID(int=7)
    arguments = {"one": one, "list": [one], "array": [one], "map": {one: [one]}}
    assert client.call("values.classes", arguments) == b"UUID UUID UUID UUID UUID"
    assert client.call("values.twice", one, returns=list[UUID]) == [one, one]
    assert_rejected(client, "values.classes", arguments | {"list": ["x"]}, "expected a UUID at $.list[0]")


def test_users_mapper_decides_names_and_strictness_but_not_the_form_of_bytes(client: Client) -> None:
    price = pydantic.create_model("Price", net_amount=(Decimal, ...), receipt=(bytes, ...))
    sent = price(net_amount=Decimal("1.5"), receipt=b"abcd")
    client.call("values.ownMapper", True)
    try:
        assert client.call("values.price", sent, returns=price) == sent
        assert echo(client, "price", {}) == {"net_amount": None, "receipt": None}
    finally:
        client.call("values.ownMapper", False)
    assert_rejected(client, "values.price", sent, "missing field netAmount")

"""The OpenAPI document has the schema of each function."""

from __future__ import annotations

import dataclasses
import functools
import json
from collections.abc import Iterator

import jsonschema_rs
import pydantic
import pytest

import palm
from palm.core.text.names import SCHEMAS_REQUEST
from palm.gateway.openapi import openapi
from palm.runtime.user_code.declarations.json_schemas import description_of
from palm.testing import simulate


@dataclasses.dataclass
class Point:
    x: int


class Item(pydantic.BaseModel):
    price: int = pydantic.Field(ge=1)


class Shop(palm.RegisteredServer):
    @palm.rpc
    def place(self, items: list[Item], at: Point, note: str = "") -> Point | None:
        return at

    def words(self, text: str) -> Iterator[str]:
        yield from text.split()


def test_document_has_the_schemas_of_the_type_hints() -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        described = json.loads(sim.client().call("shop._stats", SCHEMAS_REQUEST))["schemas"]
    document = openapi([], {f"shop.{name}": one for name, one in described.items()})
    place = document["paths"]["/call/shop.place"]["post"]
    body, result = (
        jsonschema_rs.Draft202012Validator(
            one["content"]["application/json"]["schema"] | {"components": document["components"]}
        )
        for one in (place["requestBody"], place["responses"]["200"])
    )
    good = {"items": [{"price": 1}], "at": {"x": 1}}
    assert body.is_valid(good) and result.is_valid({"x": 1}) and not result.is_valid({"x": "1"})
    assert not any(map(body.is_valid, [good | {"items": [{"price": 0}]}, good | {"other": 1}, {"items": []}]))
    assert "204" in place["responses"]
    assert document["paths"]["/stream/shop.words"]["post"]["requestBody"]["content"]["text/plain"] == {
        "schema": {"type": "string"}
    }


class Base(palm.RegisteredServer):
    def inherited(self, text: str) -> str:
        """From the base class."""
        return text


class Documented(Base):
    """Not a function's."""

    @palm.middleware
    def check(self, call: palm.ServerCall) -> None:
        """Not a function's."""

    @palm.rpc
    async def find(self, slug: str) -> str:
        """Find an <article>.

        Raises:
            NoSuchArticle: 404.
        \f
        For maintainers.
        """
        return slug

    def inherited(self, text: str) -> str:
        return text

    def plain(self, payload):
        return payload


class Scattered(palm.ScatterGatherServer):
    def scatter(self, text: str) -> list[str]:
        """Not a function's."""
        return text.split()

    def gather(self, words: list[str]) -> str:
        return " ".join(words)

    def upper(self, word: str) -> str:
        """Shout."""
        return word.upper()


class Reduced(palm.ReduceServer):
    def add(self, left: int, right: int) -> int:
        """Sum."""
        return left + right


DOCUMENTED = {"find": "Find an <article>.\n\nRaises:\n    NoSuchArticle: 404.", "inherited": "From the base class."}
DOCUMENTED |= {"plain": None}


@pytest.mark.parametrize(
    ("server", "expected"), [(Documented, DOCUMENTED), (Scattered, {"upper": "Shout."}), (Reduced, {"add": "Sum."})]
)
def test_each_function_has_its_own_docstring(server: type, expected: dict[str, str | None]) -> None:
    with simulate(server, name="shop", seed=1) as sim:
        described = json.loads(sim.client().call("shop._stats", SCHEMAS_REQUEST))["schemas"]
    paths = openapi([], {f"shop.{name}": one for name, one in described.items()})["paths"]
    assert {name: paths[f"/call/shop.{name}"]["post"].get("description") for name in described} == expected


def test_lone_surrogate_in_a_docstring_does_not_hide_the_schemas() -> None:
    class Texts(palm.RegisteredServer):
        def clean(self, text: str) -> str:
            return text

        clean.__doc__ = "Remove \ud800."

    with simulate(Texts, name="texts", seed=1) as sim:
        described = sim.client().call("texts._stats", SCHEMAS_REQUEST, returns=dict)["schemas"]
    assert described["clean"]["description"] == r"Remove \ud800."


def test_partial_has_the_docstring_of_its_function() -> None:
    assert description_of(functools.partial(Reduced.add, None, 1)) == "Sum."

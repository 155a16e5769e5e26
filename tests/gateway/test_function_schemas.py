"""The OpenAPI document has the schema of each function."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator

import jsonschema_rs
import pydantic

import palm
from palm.core.text.names import SCHEMAS_REQUEST
from palm.gateway.openapi import openapi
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

"""Generated calls satisfy the constraints of their type hints."""

from datetime import date
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID

import msgspec
import pytest
from pydantic import AnyUrl, BaseModel, EmailStr, Field, HttpUrl, create_model

import palm
from palm.runtime.user_code.declarations.type_hints import parameters_of
from palm.testing.server_check import arguments
from palm.testing.server_check.subject import Subject


class Line(BaseModel):
    sku: str = Field(pattern=r"^[A-Z]{3}-\d{4}$")
    count: int = Field(ge=10, le=20, multiple_of=5)


HINTS = [
    HttpUrl,
    AnyUrl,
    UUID,
    date,
    Literal["eur", "usd"],
    Annotated[str, Field(pattern=r"^\+\d{9,12}$")],
    Annotated[str, Field(min_length=8, max_length=9)],
    Annotated[int, Field(gt=1000)],
    Annotated[int, Field(le=-3)],
    Annotated[float, Field(gt=0, lt=0.5)],
    Annotated[Decimal, Field(gt=5, decimal_places=2)],
    Annotated[list[Line], Field(min_length=2)],
    Annotated[int, msgspec.Meta(ge=18, le=99)],
    EmailStr,
]


@pytest.mark.parametrize("is_in_model", [False, True])
@pytest.mark.parametrize("hint", HINTS, ids=str)
def test_call_and_its_variants_are_valid(hint, is_in_model):
    def order(self, value): ...

    order.__annotations__ = {"value": create_model("Order", field=(hint, ...)) if is_in_model else hint}
    subject = Subject(type("Shop", (palm.RegisteredServer,), {"order": palm.rpc(order)}), "shop", (), None)
    call = arguments.generate(subject, "order")
    variants = list(arguments.variants(call, [], lambda call: arguments.is_valid(subject, call)))
    for one in (call, *variants):
        assert parameters_of(subject.signatures["order"].receiver, "order").decode(one.text.encode())
    assert variants or hint == Literal["eur", "usd"]

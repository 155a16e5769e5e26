"""An application error's details are encoded as results are."""

import datetime
import enum
import json
import uuid
from dataclasses import dataclass
from decimal import Decimal
from functools import reduce
from typing import Any

import numpy
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm.payloads.answers import details_as_json
from palm.testing import simulate


@dataclass
class Line:
    id: uuid.UUID
    price: Decimal


class Order(pydantic.BaseModel):
    placed_on: datetime.date = pydantic.Field(alias="placedOn")


class Colour(enum.Enum):
    RED = 1


ID = uuid.UUID(int=7)
VALUES = [
    ID,
    {ID: [Decimal("1.50"), datetime.date(2020, 1, 2), datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC)]},
    {"lines": [Line(ID, Decimal(3))], "order": Order(placedOn=datetime.date(2020, 1, 2))},
    Order(placedOn=datetime.date(2020, 1, 2)),
    [Colour.RED, {1}, b"\xff", datetime.timedelta(seconds=90), numpy.int64(3), "港"],
]

KEYS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text()
PLAIN = st.recursive(
    KEYS, lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(KEYS, inner), max_leaves=8
)


class Shop(palm.RegisteredServer):
    @palm.rpc
    def give(self, index: int):
        return VALUES[index]

    @palm.rpc
    def refuse(self, index: int) -> None:
        raise palm.ApplicationError("no such order", status=404, details=VALUES[index])

    @palm.rpc
    def closed(self) -> None:
        raise palm.ApplicationError("closed", status=404, details=datetime.date.today())


def test_details_arrive_as_the_same_json_as_a_result() -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        client = sim.client()
        for index in range(len(VALUES)):
            with pytest.raises(palm.ApplicationError) as caught:
                client.call("shop.refuse", {"index": index})
            assert (caught.value.status, caught.value.details) == (
                404,
                json.loads(client.call("shop.give", {"index": index})),
            )


def test_details_may_hold_a_date_of_the_simulated_clock() -> None:
    with simulate(Shop, name="shop", seed=1) as sim, pytest.raises(palm.ApplicationError) as caught:
        sim.client().call("shop.closed", {})
    assert datetime.date.fromisoformat(caught.value.details)


@given(PLAIN)
def test_plain_details_keep_the_json_of_the_standard_library(details: Any) -> None:
    assert details_as_json(details) == json.dumps(details, ensure_ascii=False, separators=(",", ":"))


@pytest.mark.parametrize(
    ("details", "reason"),
    [
        ([ID, float("nan")], "(?i)nan"),
        ([ID] * 1000, "the limit is 16384"),
        (reduce(lambda inner, _: [inner], range(200), Line(ID, Decimal(1))), "200 levels"),
        (reduce(lambda inner, _: [inner], range(50_000), ID), "JSON value"),
    ],
    ids=["nan", "large", "deep", "deeper than the stack"],
)
def test_limits_apply_to_converted_details(details: Any, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        details_as_json(details)

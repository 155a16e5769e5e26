"""The shortcut for a map-reduce's values gives the bytes, the copies and the errors of the general codec."""

import math
from dataclasses import dataclass, field, is_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.payloads import pair_field
from palm.payloads.collected_values import is_collectable
from palm.payloads.pair_field import BadPair, PairField


@dataclass(frozen=True, slots=True)
class Customer:
    id: int
    name: str = ""


@dataclass
class Order:
    id: int
    price: Decimal
    at: datetime | None = None
    weight: float | None = field(default=None, compare=False)


@dataclass
class Sides:
    customer: Customer | None
    orders: dict[date, tuple[Order, ...]]


@dataclass
class Tree:
    children: list["Tree"]


def without_defaults(order):
    """Return an order as msgspec decodes it if its optional fields are missing."""
    return msgspec.convert({"id": 1, "price": "1"}, Order)


def with_reordered_attributes(order):
    vars(order)["id"] = vars(order).pop("id")
    return order


TIMES = [None, datetime(2024, 1, 2), datetime(2024, 1, 2, tzinfo=UTC)]
TIMES += [datetime(year, 1, 1, tzinfo=ZoneInfo("Europe/Madrid")) for year in (1900, 2024)]
IDS = st.sampled_from([0, 1, 2, -1, 2**70, True, 1.0])
CUSTOMERS = st.builds(Customer, IDS, st.sampled_from(["", "Zoë", "null", "\ud800"]))
PLAIN_ORDERS = st.builds(
    Order,
    IDS,
    st.sampled_from([Decimal("1.50"), Decimal("1E+30"), Decimal("NaN"), 2]),
    st.sampled_from(TIMES),
    st.sampled_from([None, 0.5, 3, math.nan]),
)
ORDERS = st.one_of(PLAIN_ORDERS, PLAIN_ORDERS.map(without_defaults), PLAIN_ORDERS.map(with_reordered_attributes))
VALUES = {
    Order: ORDERS,
    list[Order]: st.lists(ORDERS, max_size=2) | st.tuples(ORDERS),
    tuple[list[Customer], list[Order]]: st.tuples(st.lists(CUSTOMERS, max_size=1), st.lists(ORDERS, max_size=2)),
    Sides: st.builds(Sides, st.none() | CUSTOMERS, st.dictionaries(st.dates(), st.tuples(ORDERS), max_size=2)),
}


def described(value):
    """Return all that a function can see of a value, including which fields are in `vars`."""
    if is_dataclass(value) and hasattr(value, "__dict__"):
        return type(value), described(vars(value))
    if isinstance(value, dict):
        return [(key, described(item)) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return type(value), list(map(described, value))
    return repr(value)


def outcome_of(side, value):
    try:
        copy, encoded = side.round_trip(value)
    except BadPair as error:
        return str(error)
    return described(copy), encoded, described(side.decode(encoded))


@pytest.mark.parametrize("hint", VALUES, ids=["record", "list", "join", "nested"])
def test_shortcut_equals_the_general_codec(hint, monkeypatch):
    assert is_collectable(hint)
    fast = PairField("value", hint, is_pickled=False)
    monkeypatch.setattr(pair_field, "is_collectable", lambda hint: False)
    general = PairField("value", hint, is_pickled=False)

    @settings(max_examples=150)
    @given(VALUES[hint])
    def compare(value):
        assert outcome_of(fast, value) == outcome_of(general, value)

    compare()


def test_ordinary_records_do_not_need_the_general_codec():
    side = PairField("value", tuple[list[Customer], list[Order]], is_pickled=False)
    side.codec = None
    value = [Customer(1)], [Order(1, Decimal("1.50"))]
    copy, _ = side.round_trip(value)
    assert copy == value and copy[1][0] is not value[1][0]


def test_record_from_a_worker_without_a_new_field_gets_its_default():
    [order] = PairField("value", list[Order], is_pickled=False).decode(b'[{"id":1,"price":"2"}]')
    assert vars(order) == {"id": 1, "price": 2, "at": None, "weight": None}


def test_old_time_keeps_its_instant_in_a_field_that_is_not_compared():
    @dataclass
    class Ranked:
        score: int
        at: datetime | None = field(default=None, compare=False)

    at = datetime(1900, 1, 1, tzinfo=ZoneInfo("Europe/Madrid"))
    [copy] = PairField("value", list[Ranked], is_pickled=False).copy([Ranked(1, at)])
    assert copy.at == at


@pytest.mark.parametrize("hint", [Tree, list[bytes], list, list[Order | int], set[int]])
def test_other_hints_keep_the_general_codec(hint):
    assert not is_collectable(hint)

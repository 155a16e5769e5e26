"""A reduction groups messages as a dict would, wherever the keys are computed and merged."""

import pickle
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from itertools import combinations
from typing import Any
from uuid import UUID

import pydantic
import pytest

import palm
from palm import MapReduceServer, ReduceServer
from palm.core.client import reduction_merge
from palm.payloads.codecs import codec_of
from palm.payloads.keys import encode_key
from palm.testing.simulate import simulate


class Tags(pydantic.BaseModel):
    ids: frozenset[int]


@dataclass
class Place:
    name: str
    note: str = field(default="", compare=False)


class Color(Enum):
    RED = "a"


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
UNTYPED = [None, "", b"", "a", b"a", "None", "'a", "x" * 70, "x" * 71]
TYPED = [
    *(None, "", "1", 1, 1.0, True, Decimal("1.0"), Decimal("1.00"), "1.0", 0, -0.0, 0.1, Decimal("0.1"), 10**40),
    *(10**40 + 1, (1, "a"), (1.0, "a"), [1, "a"], ("1", "a"), {"a": 1, "b": 2}, {"b": 2, "a": 1}, {1: 1}, {"1": 1}),
    *(Tags(ids=[0, 8, 16]), Tags(ids=[16, 8, 0]), Tags(ids=[0, 8]), Place("a"), Place("a", "b"), Color.RED, "a"),
    *(NOON, NOON.astimezone(timezone(timedelta(hours=2))), NOON.replace(tzinfo=None), date(2026, 1, 1), "2026-01-01"),
    *((UUID(int=1), 1), (UUID(int=1), 1.0), (UUID(int=2), 1), str(UUID(int=1)), UUID(int=1)),
]


class Untyped(ReduceServer):
    every = 200

    def key(self, payload):
        return UNTYPED[int(payload) % len(UNTYPED)]

    def join(self, one, other):
        return one + b" " + other


class Typed(Untyped):
    @palm.function(codec="json")
    def key(self, number: int) -> Any:
        return TYPED[number % len(TYPED)]


class InChild:
    @palm.function(process=True)
    def join(self, one, other):
        return one + b" " + other


class UntypedInChild(InChild, Untyped): ...


class TypedInChild(InChild, Typed): ...


@pytest.mark.parametrize(
    ("kind", "keys", "request_bytes"),
    [(Untyped, UNTYPED, 100), (Typed, TYPED, 10**6), (UntypedInChild, UNTYPED, 10**6), (TypedInChild, TYPED, 300)],
)
def test_keys_are_compared_as_in_python(kind, keys, request_bytes, monkeypatch):
    monkeypatch.setattr(reduction_merge, "REQUEST_BYTES", request_bytes)
    monkeypatch.setattr("palm.core.reduction.folding.MAX_SPAN", 7)
    monkeypatch.setattr("palm.core.reduction.fold_rounds.MAX_SPAN", 7)
    groups = {}
    for number in range(2 * len(keys)):
        groups.setdefault(keys.index(keys[number % len(keys)]), []).append(b"%d" % number)
    with simulate(kind, name="keys", seed=1) as sim:
        results = list(sim.client().map([b"%d" % number for number in range(2 * len(keys))], "keys.join"))
    assert results == list(map(b" ".join, groups.values()))


@pytest.mark.parametrize(("span", "min_keys_to_partition"), [(1, 100), (7, 1), (100, 100)])
@pytest.mark.parametrize(
    ("hint", "codec", "keys"),
    [
        (Any, "pickle", TYPED),
        (Any, "json", [1, 1.0, True, -0.0, 0, False, "1"]),
        (Decimal, "json", [Decimal("1.0"), Decimal("1.00"), Decimal(1)]),
        (datetime, "json", [NOON, NOON.astimezone(timezone(timedelta(hours=2)))]),
        (Place, "json", [Place("a", "first"), Place("b"), Place("a", "second")]),
    ],
)
def test_map_reduce_keeps_the_first_of_equal_keys(hint, codec, keys, span, min_keys_to_partition, monkeypatch):
    """Equal keys can differ, so the one in the result must not depend on where the tables are cut."""
    monkeypatch.setattr("palm.runtime.user_code.queues.map_folding.MAX_SPAN", span)
    monkeypatch.setattr("palm.runtime.user_code.queues.map_encoding.MIN_KEYS_TO_PARTITION", min_keys_to_partition)

    class Count(MapReduceServer):
        def map(self, number: int) -> Iterator[tuple[hint, int]]:
            yield keys[number], 1

        @palm.function(codec=codec)
        def add(self, one: int, other: int) -> int:
            return one + other

    with simulate(Count, name="count", seed=1) as sim:
        if codec == "pickle":
            results = list(map(pickle.loads, sim.client().map(range(len(keys)), "count.add")))
        else:
            results = list(sim.client().map(range(len(keys)), "count.add", returns=tuple[hint, int]))
    expected = [(key, keys.count(key)) for index, key in enumerate(keys) if keys.index(key) == index]
    assert repr(results) == repr(expected)


def test_key_of_an_unknown_class_is_compared_by_its_encoding():
    keys = [encode_key(codec_of(None, "pickle").encode, value) for value in (1j, 2j, range(3), (1, 1j))]
    assert all(one != other for one, other in combinations(keys, 2))
    assert encode_key(codec_of(None, "pickle").encode, 1j) == keys[0]

"""Subclass instances, `rpc` results without a hint and lists of bytes arrive whole, or are refused with the reason."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from datetime import datetime
from zoneinfo import ZoneInfo

import msgspec
import numpy
import pydantic
import pytest

import palm
from palm import Client, HandlerFailed, RegisteredServer
from palm.payloads.codecs import codec_of, encode_value
from palm.testing import simulate


@dataclasses.dataclass(frozen=True)
class Pet:
    name: str


@dataclasses.dataclass(frozen=True)
class Dog(Pet):
    breed: str = "pug"


class Stray(Pet):
    pass


@dataclasses.dataclass
class Home:
    pets: list[Pet]


class User(pydantic.BaseModel):
    name: str


class Admin(User):
    level: int = 1


class Team(pydantic.BaseModel):
    users: dict[str, User]


class OpenTeam(pydantic.BaseModel):
    user: pydantic.SerializeAsAny[User]


class Shape(msgspec.Struct, tag=True):
    pass


class Circle(Shape):
    radius: int


VALUES = {"int": 5, "text": "123", "list": [1, "a"], "dict": {"a": None}, "none": None, "bytes": b"\xffraw"}
AMBIGUOUS = {"digits": b"123", "array": numpy.zeros(2)}


class Shop(RegisteredServer):
    def adopt(self, name: str) -> Pet:
        return Dog(name)

    def greet(self, pet: Pet) -> str:
        return pet.name

    @palm.rpc
    def enrol(self, user: User) -> str:
        return user.name

    @palm.rpc
    def pick(self, name):
        return (VALUES | AMBIGUOUS)[name]

    @palm.rpc
    async def count(self, stop):
        for number in range(stop):
            yield number

    @palm.rpc(batch=4)
    def double(self, number):
        return [2 * one for one in number]

    def split(self, line: bytes) -> list[bytes]:
        return line.split()

    @palm.function(codec="json")
    def pieces(self, count: int) -> list[bytes]:
        return [b"\xff"] * count


@pytest.fixture
def client() -> Iterator[Client]:
    with simulate(Shop, name="shop", seed=1) as sim:
        yield sim.client()


def test_subclass_is_sent_with_the_fields_of_the_hinted_model() -> None:
    assert codec_of(User).encode(Admin(name="a")) == b'{"name":"a"}'
    assert encode_value(Team(users={"a": Admin(name="a")})) == b'{"users":{"a":{"name":"a"}}}'


def test_subclass_that_loses_nothing_is_sent() -> None:
    for hint, value in (User | Admin, Admin(name="a")), (Shape | Circle, Circle(1)), (Dog, Dog("a")):
        assert codec_of(hint).decode(codec_of(hint).encode(value)) == value
    assert codec_of(Pet).encode(Stray("a")) == b'{"name":"a"}'
    assert encode_value(OpenTeam(user=Admin(name="a"))) == b'{"user":{"name":"a","level":1}}'


def test_subclass_is_accepted_as_an_argument(client: Client) -> None:
    assert client.remote(Shop.enrol)(Admin(name="a")) == "a"


def test_subclass_of_a_dataclass_is_sent_with_all_its_fields(client: Client) -> None:
    assert client.call("shop.adopt", "a", returns=Dog) == Dog("a")
    assert b"breed" in codec_of(Home).encode(Home([Dog("b")]))
    assert client.call("shop.greet", Dog("a")) == b"a"  # a receiver ignores unknown keys


def test_rpc_method_needs_no_return_hint(client: Client) -> None:
    pick = client.remote(Shop.pick)
    assert {name: pick(name) for name in VALUES} == VALUES
    assert client.call("shop.pick", {"name": "int"}) == b"5"
    assert client.call("shop.pick", {"name": "text"}, returns=str) == "123"
    assert client.call("shop.pick", {"name": "none"}) is None
    assert (list(client.remote(Shop.count)(2)), client.remote(Shop.double)(4)) == ([0, 1], 8)
    for name, remedy in ("digits", "type hint -> bytes"), ("array", "ndarray needs a return type hint"):
        with pytest.raises(HandlerFailed, match=remedy):
            pick(name)


def test_list_of_bytes_fails_with_a_remedy_that_works(client: Client) -> None:
    for line in b"a b", b" ":
        with pytest.raises(HandlerFailed, match='no default encoding.*yield each.*codec="json"'):
            client.call("shop.split", line)
    assert client.remote(Shop.pieces)(2) == [b"\xff", b"\xff"]


def test_dataclass_defaults_are_in_results() -> None:
    codec = codec_of(dict[str, list[Dog]])
    value = codec.decode(b'{"dogs": [{"name": "a"}]}')
    assert vars(value["dogs"][0]) == {"name": "a", "breed": "pug"}
    assert codec.encode(value) == b'{"dogs":[{"name":"a","breed":"pug"}]}'


@pytest.mark.parametrize("fold", [0, 1])
def test_time_in_the_repeated_hour_keeps_its_offset(fold: int) -> None:
    reading = pydantic.create_model("Reading", at=(datetime, ...))
    at = datetime(2025, 10, 26, 2, 30, fold=fold, tzinfo=ZoneInfo("Europe/Berlin"))
    assert codec_of(reading).decode(encode_value(reading(at=at))).at.timestamp() == at.timestamp()

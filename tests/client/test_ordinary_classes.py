"""Servers that use inheritance, decorators, class methods, nested classes and threads."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
from collections.abc import Iterator
from typing import Any

import pydantic
import pytest

import palm
from palm import Client, RegisteredServer
from palm.errors import BadRequest
from palm.runtime.user_code.declarations.functions import skipped_methods
from palm.testing import simulate


def without_wraps(method: Any) -> Any:
    def wrapper(*arguments: Any, **keywords: Any) -> Any:
        return method(*arguments, **keywords)

    return wrapper


class Square(pydantic.BaseModel, extra="forbid"):
    side: int
    marks: pydantic.Json[list[int]]

    @pydantic.computed_field
    def area(self) -> int:
        return self.side**2


class Interface(RegisteredServer):
    @palm.rpc(retries=1)
    def add(self, a: int, b: int = 0) -> int:
        raise NotImplementedError


class Shop(Interface):
    @dataclasses.dataclass
    class Item:
        name: str

    def add(self, a: int, b: int = 0) -> int:
        if self.message.tries == 1:
            raise ConnectionError
        return a + b

    def item(self, item: Item) -> Item:
        return item

    def square(self, square: Square) -> Square:
        return square

    @classmethod
    @palm.rpc
    def times(cls, a: int, b: int) -> int:
        return a * b

    @classmethod
    def from_file(cls, path: str) -> Shop:
        return cls()

    @without_wraps
    async def double(self, number: int) -> int:
        await asyncio.sleep(0.02)
        return 2 * number

    @without_wraps
    @palm.rpc
    def minus(self, a: int, b: int) -> int:
        return a - b

    @without_wraps
    def raw(self, number: int) -> Any:
        return number

    @palm.rpc
    def user(self, unused=None) -> str:
        return self.message.headers["user"]

    @palm.rpc
    async def in_thread(self) -> tuple[str, int]:
        return await asyncio.to_thread(lambda: (self.remote(Shop.user)(), self.store.increment("visits")))

    def pair(self, pair: tuple[str, bytes]) -> None: ...

    def text(self, text: str) -> str:
        return text

    def either(self, value: int | str) -> datetime.date:
        return datetime.date.min


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    with simulate(Shop, name="shop", seed=1) as sim:
        yield sim.client()


def test_override_keeps_the_wire_format_and_options_of_an_rpc_method(client: Client) -> None:
    assert client.remote(Interface.add, server="shop")(1, b=2) == client.remote(Shop.add)(1, 2) == 3


def test_class_method_is_served_only_with_rpc(client: Client) -> None:
    assert client.remote(Shop.times)(2, 3) == 6
    assert skipped_methods(Shop()) == {"from_file": "it is a class method, and has no @palm.rpc"}


def test_decorator_without_wraps_hides_neither_async_nor_rpc(client: Client) -> None:
    assert (client.remote(Shop.double)(2), client.remote(Shop.minus)(5, b=3)) == (4, 2)
    assert client.call("shop.raw", b"not a number") == b"not a number"


def test_hint_can_name_a_nested_class(client: Client) -> None:
    assert client.remote(Shop.item)(Shop.Item("tar")) == Shop.Item("tar")


def test_model_with_computed_and_json_fields_arrives(client: Client) -> None:
    square = Square.model_validate({"side": 2, "marks": "[1]"})
    assert client.remote(Shop.square)(square) == client.call("shop.square", square, returns=Square) == square


def test_thread_of_a_coroutine_can_make_blocking_calls(client: Client) -> None:
    assert client.remote(Shop.in_thread, headers={"user": "ann"})() == ("ann", 1)


def test_arguments_that_would_change_are_refused(client: Client) -> None:
    with pytest.raises(TypeError, match="the tuple would arrive as bytes"):
        client.remote(Shop.pair)(("a", b"b"))
    with pytest.raises(TypeError, match="'unused' would arrive as base64"):
        client.remote(Shop.user)(b"b")


def test_stages_that_encode_strings_differently_are_refused(client: Client) -> None:
    for route in (Shop.text, Shop.either), (Shop.either, Shop.text):
        with pytest.raises(BadRequest, match="encodes strings differently"):
            client.call(route, "12")
    assert client.call((Shop.text, Shop.text), "12") == "12"

"""A server with a function for each kind of result type."""

import asyncio
import datetime
import enum
from dataclasses import dataclass

import pydantic
from google.protobuf.wrappers_pb2 import StringValue

import palm


@dataclass
class Point:
    x: int


class Item(pydantic.BaseModel):
    price: int


class Colour(enum.StrEnum):
    RED = "red"


class Typed(palm.RegisteredServer):
    def number(self, _: bytes) -> int:
        return 1

    def flag(self, _: bytes) -> bool | None:
        return False

    def point(self, _: bytes) -> Point:
        return Point(1)

    def item(self, _: bytes) -> Item:
        return Item(price=1)

    def colour(self, _: bytes) -> Colour:
        return Colour.RED

    def day(self, _: bytes) -> datetime.date:
        return datetime.date(2020, 1, 2)

    def either(self, _: bytes) -> int | str:
        return "one"

    def vector(self, _: bytes) -> list[float]:
        return [0.5] * 100_000  # large enough to be sent in slices

    def text(self, _: bytes) -> str:
        return "港"

    def optional_text(self, _: bytes) -> str | None:
        return "1"

    def raw(self, _: bytes) -> bytes:
        return b"{}"

    def unhinted(self, _):
        return b"{}"

    def message(self, _: bytes) -> StringValue:
        return StringValue(value="x")

    @palm.function(codec="json")
    def quoted(self, _: dict) -> str:
        return "x"

    @palm.function(batch=4)
    def batched(self, payloads: list[bytes]) -> list[float]:
        return [0.5 for _ in payloads]

    @palm.rpc
    def anything(self, is_binary: bool = False):
        return b"\xff" if is_binary else {"a": 1}


class Slow(palm.RegisteredServer):
    async def doze(self, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return "awake"

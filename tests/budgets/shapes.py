"""The shapes of route whose cost is budgeted, with functions that only call a helper, except in `bare`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

import pydantic

import palm

GENERATED_PARTS = 200
SCATTERED_PARTS = 10


def same(value):
    return value


@dataclass
class Row:
    a: int


class Model(pydantic.BaseModel):
    a: int


class Plain(palm.RegisteredServer):
    def bare(self, message):
        return message

    def echo(self, message):
        return same(message)

    async def aecho(self, message):
        return same(message)

    def typed(self, message: dict) -> dict:
        return same(message)

    def row(self, message: Row) -> Row:
        return same(message)

    def model(self, message: Model) -> Model:
        return same(message)

    def many(self, message):
        for number in range(GENERATED_PARTS):
            yield b"%d 1" % number

    def drop(self, message):
        return None

    @palm.function(batch=64)
    def batch(self, messages):
        return same(messages)

    def put(self, message):
        self.store.put("key", message)
        return same(message)

    def get(self, message):
        self.store.get("key")
        return same(message)

    def nested(self, message):
        return self.call("other.echo", message)


class Child(palm.RegisteredServer):
    @palm.function(process=True)
    def echo(self, message):
        return same(message)


class Other(palm.RegisteredServer):
    def echo(self, message):
        return same(message)


class Butterfly(palm.ButterflyServer):
    def echo(self, message):
        return same(message)


class Scatter(palm.ScatterGatherServer):
    def scatter(self, message):
        yield from [message] * SCATTERED_PARTS

    def echo(self, message):
        return same(message)

    def gather(self, results):
        return same(results[0])


class Count(palm.ReduceServer):
    def key(self, message):
        return same(message.partition(b" ")[0])

    def add(self, one, other):
        return same(one)


class Source(palm.SourceServer):
    def copy(self, message):
        return same(message)


class Zip(palm.SinkServer):
    join = "zip"

    def first(self, parts):
        return same(parts[0])


class Ordered(palm.SinkServer):
    join = "order"

    def echo(self, message):
        return same(message)


SERVERS = {
    server.__name__.lower(): server for server in (Plain, Child, Other, Butterfly, Scatter, Count, Source, Zip, Ordered)
}
INSTANCES = {"butterfly": 3, "scatter": 3}
"""A leader and two workers. Every other server has one instance."""


class Shape(NamedTuple):
    route: list[Any]
    inputs: int = 1_000
    parts: int = 1
    """The number of messages that each input counts as."""


SHAPES = {
    "plain": Shape(["plain.echo"]),
    "bare": Shape(["plain.bare"]),
    "async": Shape(["plain.aecho"], 300),
    "typed": Shape(["plain.typed"], 500),
    "dataclass": Shape(["plain.row"], 500),
    "pydantic": Shape(["plain.model"], 500),
    "process": Shape(["child.echo"], 100),
    "batch": Shape(["plain.batch"], 500),
    "store": Shape(["plain.put"], 30),
    "store-read": Shape(["plain.get"], 30),
    "nested": Shape(["plain.nested"], 30),
    "two-stages": Shape(["plain.echo", "other.echo"]),
    "filter": Shape(["plain.drop", "other.echo"], 500),
    "butterfly": Shape(["butterfly.echo"]),
    "plain-butterfly": Shape(["plain.echo", "butterfly.echo"]),
    "scatter": Shape(["scatter.echo"], 150, SCATTERED_PARTS),
    "reduce": Shape(["count.add"]),
    "plain-reduce": Shape(["plain.echo", "count.add"]),
    "generator": Shape(["plain.many"], 5, GENERATED_PARTS),
    "generator-plain": Shape(["plain.many", "other.echo"], 5, GENERATED_PARTS),
    "generator-butterfly": Shape(["plain.many", "butterfly.echo"], 5, GENERATED_PARTS),
    "generator-reduce": Shape(["plain.many", "count.add"], 5, GENERATED_PARTS),
    "generator-zip": Shape(["plain.many", "zip.first"], 5, GENERATED_PARTS),
    "generator-ordered": Shape(["plain.many", "ordered.echo"], 5, GENERATED_PARTS),
    "branches-zip": Shape(["source.copy", [["plain.echo"], ["other.echo"]], "zip.first"], 300),
    "ordered-sink": Shape(["plain.echo", "ordered.echo"]),
}

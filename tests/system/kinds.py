"""The servers of the generated clusters, and plain Python models of their functions.

Everything is listed in `KINDS`, with one entry per kind of server and one line per function.
"""

from __future__ import annotations

import json
import time
from typing import Any, Callable, Iterator, Literal, Mapping, NamedTuple

import palm
from palm import (
    ButterflyServer,
    MapReduceServer,
    ReduceServer,
    RegisteredServer,
    ScatterGatherServer,
    SinkServer,
    SourceServer,
)

Slots = list["bytes | None"]
"""The parts of a message in the order of their paths; None for one that ended without a result."""

Position = Literal["stage", "fork", "meet", "fold", "end"]
"""A server's position in a route: anywhere (stage), before branches (fork), after branches or anywhere (meet), once and
outside branches (fold), or last (end).
"""


class Transfers:
    """Two writes with a pause between them. Only a graceful stop promises that both succeed promptly."""

    is_enabled = False
    unfinished = 0

    @classmethod
    def make(cls, server: RegisteredServer, payload: bytes) -> bytes:
        if cls.is_enabled:
            cls.unfinished += 1
            began = time.monotonic()
            server.store.put("debit", b"")
            time.sleep(0.1 * (sum(payload) % 8))
            server.store.put("credit", b"")
            cls.unfinished -= time.monotonic() < began + 2
        return payload + b"m"


class Work(RegisteredServer):
    def transfer(self, payload):
        return Transfers.make(self, payload)

    def tag(self, payload):
        return payload + b"t"

    async def wait(self, payload):
        return payload + b"w"

    def two(self, payload):
        yield payload + b"1"
        yield payload + b"2"

    async def some(self, payload):
        for number in range(sum(payload) % 3):
            yield payload + b"s%d" % number

    def odd(self, payload):
        return payload if sum(payload) % 2 else None


class Butterfly(ButterflyServer):
    def transfer(self, payload):
        return Transfers.make(self, payload)

    def tag(self, payload):
        return payload + b"h"

    async def wait(self, payload):
        return payload + b"g"

    def two(self, payload):
        yield payload
        yield payload + b"c"

    def some(self, payload):
        return None if sum(payload) % 3 else payload


class InChildren(ButterflyServer):
    """Runs its functions in child processes."""

    @palm.function(process=True)
    def one(self, payload):
        return payload + b"a"

    @palm.function(process=True, concurrency=2)
    def pair(self, payload):
        yield payload + b"3"
        yield payload + b"4"


class Shards(ScatterGatherServer):
    def scatter(self, payload):
        for shard in SHARDS:
            yield payload + shard

    async def seek(self, part):
        return part + b"k" if sum(part) % 2 else None

    def every(self, part):
        return part

    def gather(self, results):
        found = [result for result in results if result is not None]
        return iter(found[:2]) if len(found) == len(SHARDS) else found[0] if found else None


SHARDS = (b"x", b"y", b"z")


class Fold(ReduceServer):
    def key(self, payload):
        return payload[:1]

    def join(self, one, other):
        return one + other


class Fours(ReduceServer):
    every = 4

    def join(self, one, other):
        return one + other


class Mapped(MapReduceServer):
    """Gives all keys the same list, which `join` changes in place."""

    def map(self, payload: bytes) -> Iterator[tuple[int, list[int]]]:
        value = [len(payload), sum(payload)]
        for key in keys_of(payload):
            yield key, value

    def join(self, one: list[int], other: list[int]) -> list[int]:
        one += other
        return one


class MappedFours(MapReduceServer):
    every = 4

    def map(self, payload: bytes) -> list[tuple[int, str]]:
        return [(key, f"{sum(payload)};") for key in keys_of(payload)]

    def join(self, one: str, other: str) -> str:
        return one + other


def keys_of(payload: bytes) -> list[int]:
    """Return up to three keys, which may repeat."""
    return [byte % 4 for byte in payload[: sum(payload) % 4]]


class Split(SourceServer):
    def copy(self, payload):
        return payload + b"c"

    def choose(self, payload):
        return ("left" if sum(payload) % 2 else "right"), payload

    def deal(self, payload):
        yield "left", payload + b"l"
        yield payload + b"b"
        if sum(payload) % 2:
            yield "right", payload + b"r"

    def sift(self, payload):
        return payload if sum(payload) % 3 else None


class Zipped(SinkServer):
    join = "zip"

    def all(self, parts):
        return b"(" + b"|".join(b"-" if part is None else part for part in parts) + b")"


class Passing(SinkServer):
    def each(self, payload):
        return payload + b"e"


class Ordered(SinkServer):
    join = "order"

    def each(self, payload):
        return payload + b"o"


class OrderedInChild(SinkServer):
    join = "order"

    @palm.function(process=True)
    def each(self, payload):
        return payload + b"i"


class Ended(SinkServer):
    consume = True

    def swallow(self, payload):
        return payload


# -- plain Python models ----------------------------------------------------------------------------------------------

BOTH = ("left", "right")


def tagged(tag: bytes) -> Callable[[bytes], list[bytes]]:
    return lambda payload: [payload + tag]


def on_each(tag: bytes) -> Callable[[Slots], Slots]:
    return lambda parts: [None if part is None else part + tag for part in parts] or [None]


def zipped(parts: Slots) -> Slots:
    if all(part is None for part in parts):
        return [None]
    return [b"(" + b"|".join(b"-" if part is None else part for part in parts) + b")"]


def seek_model(payload: bytes) -> list[bytes]:
    found = [payload + shard + b"k" for shard in SHARDS if sum(payload + shard) % 2]
    return found[:2] if len(found) == len(SHARDS) else found[:1]


def folded(messages: list[Slots]) -> list[Slots]:
    """Return one message per key, ordered by the first message with that key, and then by key."""
    keys: dict[bytes, bytes] = {}
    for slots in messages:
        payloads = [slot for slot in slots if slot is not None]
        for key in sorted({payload[:1] for payload in payloads}):
            keys[key] = keys.get(key, b"") + b"".join(payload for payload in payloads if payload[:1] == key)
    return [[payload] for payload in keys.values()]


def in_fours(messages: list[Slots]) -> list[Slots]:
    groups = [messages[at : at + 4] for at in range(0, len(messages), 4)]
    joined = [b"".join(slot for slots in group for slot in slots if slot is not None) for group in groups]
    return [[payload] for payload in joined if payload]


def mapped(messages: list[Slots], value_of: Callable[[bytes], list[int] | str]) -> list[Slots]:
    """Return one pair per key, in the order in which the keys first appear."""
    table: dict[int, Any] = {}
    for slots in messages:
        pairs = [(key, value_of(slot)) for slot in slots if slot is not None for key in keys_of(slot)]
        for key, value in pairs:
            table[key] = table[key] + value if key in table else value
    return [[json.dumps(pair, separators=(",", ":")).encode()] for pair in table.items()]


def mapped_in_fours(messages: list[Slots]) -> list[Slots]:
    groups = [messages[at : at + 4] for at in range(0, len(messages), 4)]
    return [pair for group in groups for pair in mapped(group, lambda p: f"{sum(p)};")]


class Kind(NamedTuple):
    """A kind of server. `models` maps each function to its model, whose input depends on the server's position.

    A stage maps one payload to results, and a fork maps it to branches and results. A server that meets or ends takes
    all parts of a message. A fold takes all messages of a job, each with its parts.
    """

    make: type[RegisteredServer]
    position: Position
    models: Mapping[str, Callable[..., list]]


KINDS: dict[str, Kind] = {
    "work": Kind(
        Work,
        "stage",
        {
            "tag": tagged(b"t"),
            "wait": tagged(b"w"),
            "two": lambda p: [p + b"1", p + b"2"],
            "some": lambda p: [p + b"s%d" % number for number in range(sum(p) % 3)],
            "odd": lambda p: [p] if sum(p) % 2 else [],
            "transfer": tagged(b"m"),
        },
    ),
    "butterfly": Kind(
        Butterfly,
        "stage",
        {
            "tag": tagged(b"h"),
            "wait": tagged(b"g"),
            "two": lambda p: [p, p + b"c"],
            "some": lambda p: [] if sum(p) % 3 else [p],
            "transfer": tagged(b"m"),
        },
    ),
    "children": Kind(InChildren, "stage", {"one": tagged(b"a"), "pair": lambda p: [p + b"3", p + b"4"]}),
    "shards": Kind(Shards, "stage", {"every": lambda p: [p + b"x", p + b"y"], "seek": seek_model}),
    "split": Kind(
        Split,
        "fork",
        {
            "copy": lambda p: [(branch, p + b"c") for branch in BOTH],
            "choose": lambda p: [("left" if sum(p) % 2 else "right", p)],
            "deal": lambda p: (
                [("left", p + b"l")]
                + [(branch, p + b"b") for branch in BOTH]
                + ([("right", p + b"r")] if sum(p) % 2 else [])
            ),
            "sift": lambda p: [(branch, p) for branch in BOTH] if sum(p) % 3 else [],
        },
    ),
    "zipped": Kind(Zipped, "meet", {"all": zipped}),
    "passing": Kind(Passing, "meet", {"each": on_each(b"e")}),
    "fold": Kind(Fold, "fold", {"join": folded}),
    "fours": Kind(Fours, "fold", {"join": in_fours}),
    "mapped": Kind(Mapped, "fold", {"join": lambda messages: mapped(messages, lambda p: [len(p), sum(p)])}),
    "mapped_fours": Kind(MappedFours, "fold", {"join": mapped_in_fours}),
    "ordered": Kind(Ordered, "end", {"each": on_each(b"o")}),
    "ordered_in_child": Kind(OrderedInChild, "end", {"each": on_each(b"i")}),
    "ended": Kind(Ended, "end", {"swallow": lambda parts: [None]}),
}


def functions(*positions: Position) -> list[str]:
    """Return every `"server.function"` allowed in those positions, in table order, which puts the simplest first."""
    return [
        f"{name}.{function}" for name, kind in KINDS.items() if kind.position in positions for function in kind.models
    ]


def model_of(stage: str) -> tuple[Position, Callable[..., list]]:
    name, _, function = stage.partition(".")
    return KINDS[name].position, KINDS[name].models[function]

"""A user's program for strict type checkers. They must report exactly the lines that end in the marker comment."""

# mypy: warn-unreachable

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator, Iterator
from typing import Literal, assert_type

import palm
from palm import (
    AsyncClient,
    Client,
    HandlerFailed,
    Job,
    MessageFailed,
    PalmError,
    PartFailed,
    ReduceServer,
    RegisteredServer,
    ScatterGatherServer,
    SourceServer,
    run_server,
)


@dataclasses.dataclass
class Order:
    item: str
    count: int = 1


class SomeServer(RegisteredServer):
    async def on_start(self) -> None:
        self.log.info("it starts in %s", self.db.strip("/"))

    def on_term(self, term: int) -> None:
        self.store.set(b"%d" % term, "term")

    def business_logic(self, message: bytes) -> bytes:
        return message.upper() + b"%d" % self.message.sequence

    @palm.function(retries=3, retry_on=ConnectionError)
    def total(self, numbers: list[int]) -> float:
        return sum(numbers) + self.call("stock.count", "rope", returns=int)

    async def bill(self, order: Order) -> Order | None:
        found = await self.acall("stock.find", order, returns=Order)
        found.count += "one"  # wrong
        return found if await self.acall("stock.has", b"rope") == b"yes" else None

    def letters(self, text: str) -> Iterator[str]:
        yield from text


class Sorts(SourceServer):
    outputs = {"sort": ["odd", "even"]}

    def sort(self, number: int) -> tuple[Literal["odd", "even"], int]:
        return "odd" if number % 2 else "even", number


class Lengths(ScatterGatherServer):
    partial = "show"

    def scatter(self, text: str) -> Iterator[str]:
        yield from text.split()

    def measure(self, word: str) -> int:
        return len(word)

    def gather(self, lengths: list[int | PartFailed]) -> int:
        return sum(length for length in lengths if isinstance(length, int))


class Sum(ReduceServer):
    every = 50

    def key(self, payload: int) -> str:
        return str(payload % 2)

    def add(self, one: int, other: int) -> int:
        return one + other


def bytes_in_and_out() -> None:
    with Client() as client:
        job = client.job((b"message %d" % n for n in range(100_000)), ["my_server.business_logic"])
        for result in client.submit(progress=True):
            print(result.decode())
        print(job.ledger.delivered, client.call("my_server.business_logic", b"just one").decode())
        client.call("my_server.business_logic", "just one").upper()
        client.call("my_server.business_logic", "just one").encode()  # wrong
        client.map("my_server.business_logic")  # wrong
        route = ["a.split", [["b.left"], ["c.right", "d.more"]], "e.join"]
        print(client.map([b"x"], route, ordered=True).job.ledger)
        named = ["a.split", {"even": ["b.left"], "odd": ["c.right"]}]
        print(client.map([b"x"], named).job.ledger)


def errors_as_values() -> None:
    with Client() as client:
        for result in client.map([b"EUR"], "bank.rate", errors="yield"):
            if isinstance(result, HandlerFailed):
                print(result.kind, result.place)
                result.decode()  # wrong
            elif isinstance(result, PalmError):
                print(result)
            else:
                print(result.decode())
        job = client.job([b"EUR"], "bank.rate", errors="yield")
        print([result.decode() for result in client.submit(job)])  # wrong


def values_in_and_out() -> None:
    with Client() as client:
        half = client.call("my_server.total", [1, 2], returns=float) / 2
        order = client.call("my_server.bill", Order("rope"), returns=Order)
        print(half, order.count + 1, order.price)  # wrong
        for length in client.map(["a", "bc"], "lengths.measure", returns=int):
            print(length.bit_length())
        for piece in client.stream("my_server.letters", "abc", returns=str, timeout=5):
            print(piece.upper(), piece.decode())  # wrong
        job: Job[list[int]] = client.job([1, 2], ["sum.add"], returns=list[int], deadline=2.5)
        print([sum(numbers) for numbers in client.submit(job)])
        for letter in client.map(["abc"], "my_server.letters", returns=str, errors="yield"):
            print(letter if isinstance(letter, str) else letter.definite)


async def coroutines() -> None:
    async def payloads() -> AsyncIterator[bytes]:
        yield b"x"

    async with AsyncClient() as client:
        async for result in client.map(payloads(), "my_server.business_logic"):
            print(result.decode())
        async for result in client.stream("my_server.letters", "abc"):
            print(result.decode())
        print((await client.call("my_server.total", [1, 2], returns=float)).is_integer())
        try:
            (await client.call("my_server.total", b"[1]")).is_integer()  # wrong
        except MessageFailed as error:
            print(error.sequence)


class Calc(RegisteredServer):
    @palm.rpc
    def add(self, a: int, b: int = 0) -> int:
        return self.remote(Calc.show)(a)  # wrong

    @palm.rpc(timeout=2)
    async def half(self, *, of: int) -> float:
        await self.aremote(Calc.add)("2")  # wrong
        return await self.aremote(Calc.add)(of) / 2

    @palm.middleware
    def check(self, call: palm.ServerCall) -> Iterator[None]:
        call.headers["user"] = self.message.caller  # wrong
        yield

    def show(self, number: int) -> str:
        return str(self.remote(Calc.half)(of=number).is_integer())

    def clean(self, text: str) -> str:
        return text.strip()

    def letters(self, text: str) -> Iterator[str]:
        yield from text


def typed_calls(client: Client) -> None:
    assert_type(client.remote(Calc.add, timeout=1, server="other")(2, b=3), int)
    assert_type(client.remote(Calc.half)(of=3), float)
    assert_type(client.remote(Calc.letters)("ab"), Iterator[str])
    assert_type(next(client.map(["a"], [Calc.clean, Calc.clean])), str)
    assert_type(next(client.map([{"a": 1}], (Calc.add, Calc.show))), str)
    assert_type(next(client.map([{"of": 1}], [Calc.half])), float)
    print(list(client.map([{"a": 1}], [Calc.add, Calc.show])))
    print(list(client.map([{"a": 1}], [Calc.add, "calc.show"], errors="yield")))
    assert_type(next(client.map([{"a": 1}], (Calc.add, "calc.show", Calc.letters))), str)
    assert_type(next(client.map(["a"], [Calc.clean, Calc.clean], errors="yield")), str | palm.PalmError)
    assert_type(next(client.submit(client.job([{"of": 1}], Calc.half, errors="yield"))), float | palm.PalmError)
    assert_type(client.call(Calc.half, {"of": 1}), float)
    client.remote(Calc.subtract)  # wrong
    client.remote(Calc.add)(2, c=3)  # wrong
    client.remote(Calc.half)(of="3")  # wrong
    client.remote(Calc.add)(2).upper()  # wrong


async def typed_async_calls(client: AsyncClient) -> None:
    assert_type(await client.remote(Calc.add)(2, b=3), int)
    assert_type(await client.remote(Calc.half)(of=3), float)
    assert_type(client.remote(Calc.letters)("ab"), AsyncIterator[str])
    assert_type(await anext(client.map([1], Calc.show)), str)
    assert_type(await anext(client.map(["ab"], Calc.letters, errors="yield")), str | palm.PalmError)
    await client.remote(Calc.add, headers={"user": 7})(2)  # wrong
    await client.remote(Calc.add)("2")  # wrong
    await client.remote(Calc.half)(3)  # wrong


if __name__ == "__main__":
    run_server(SomeServer, "my_server", ["business_logic", "total", "bill", "letters"])

"""`@palm.rpc`, `remote` and methods as stages."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any

import pytest

import palm
from palm import AsyncClient, Client, MessageFailed, NoSuchFunction, RegisteredServer, ScatterGatherServer
from palm.errors import BadRequest
from palm.runtime.user_code.declarations.functions import functions_of, skipped_methods
from palm.sim.portal import SimWorld
from palm.testing import Simulation, simulate


@dataclasses.dataclass
class Point:
    x: int
    label: bytes = b""


class Calc(RegisteredServer):
    @palm.rpc
    def add(self, a: int, b: int = 0) -> int:
        return a + b

    @palm.rpc
    async def move(self, point: Point, *, by: int | None = None, label: bytes = b"") -> Point | None:
        await asyncio.sleep(0.02)
        return None if by is None else Point(point.x + by, label)

    @palm.rpc(retries=2)
    def tries(self) -> int:
        if self.message.tries < 3:
            raise ConnectionError
        return self.message.tries

    @palm.rpc(process=True)
    def count(self, start: int, stop: int) -> Iterator[int]:
        yield from range(start, stop)

    @palm.rpc
    async def repeat(self, text: str, times: int) -> AsyncIterator[str]:
        for _ in range(times):
            yield text

    def show(self, number: int, prefix: str = "#") -> str:
        return f"{prefix}{number}"

    @palm.function(batch=4)
    def double(self, numbers: list[int]) -> list[int]:
        return [2 * number for number in numbers]

    @palm.rpc(retries=1)
    @staticmethod
    def times(a: int, b: int) -> int:
        return a * b

    def helper(self, a: int, b: int) -> int:
        return a * b


class Model(RegisteredServer):
    @palm.rpc(batch=4)
    def scale(self, number: list[int], by: Sequence[int] = (10,)) -> list[tuple[int, int] | ValueError]:
        return [(one * factor, len(number)) if factor else ValueError() for one, factor in zip(number, by, strict=True)]


class FrontDesk(RegisteredServer):
    def ask(self, number: int) -> int:
        return self.remote(Calc.add)(number, b=sum(self.remote(Calc.count)(0, 3)))

    async def aask(self, number: int) -> int:
        return await self.aremote(Calc.add)(number, sum([one async for one in self.aremote(Calc.count)(0, 3)]))


class Words(ScatterGatherServer):
    def scatter(self, text: str) -> list[str]:
        return text.split()

    def measure(self, word: str) -> int:
        return len(word)

    def gather(self, lengths: list[int]) -> list[int]:
        return lengths


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with simulate(Calc, name="calc", seed=1) as simulation:
        yield simulation


@pytest.fixture
def client(sim: Simulation) -> Client:
    return sim.client()


def test_rpc_batch_gets_a_list_for_each_parameter() -> None:
    sent = [{"number": 1}, {"number": 2, "by": 3}, {"number": [3]}, {"number": 4, "by": 0}]
    with simulate(Model, name="model", seed=1) as sim:
        client = sim.async_client()

        async def call_together() -> list[Any]:
            return await asyncio.gather(*(client.call(Model.scale, one) for one in sent), return_exceptions=True)

        first, second, mistyped, failed = sim.complete(call_together())
        scale: Any = sim.client().remote(Model.scale)
        assert (first, second, scale(5, by=2)) == ((10, 3), (6, 3), (10, 1))
    assert "argument 'number'" in str(mistyped) and failed.kind == "ValueError"


def test_remote_function_has_the_signature_of_the_method(client: Client) -> None:
    add, move = client.remote(Calc.add, timeout=5, priority=1), client.remote(Calc.move)
    assert (add(2), add(2, 3), add(b=3, a=2), client.remote(Calc.tries)()) == (2, 5, 5, 3)
    assert move(Point(1), by=2, label=b"\xff") == Point(3, b"\xff") and move(Point(1), by=None) is None
    assert list(client.remote(Calc.count)(1, 4)) == [1, 2, 3]
    assert list(client.remote(Calc.repeat)("12", 2)) == ["12", "12"]
    assert client.remote(Calc.show)(number=7) == "#7"
    assert client.call(Calc.times, {"a": 2, "b": 3}) == 6


def test_arguments_are_a_json_object_and_other_methods_keep_their_format(client: Client) -> None:
    assert client.call("calc.add", b'{"a": 2, "b": 3}') == client.call("calc.add", {"a": 5}) == b"5"
    assert (client.call("calc.tries", b""), client.call("calc.show", b"7")) == (b"3", b"#7")
    with pytest.raises(NoSuchFunction):
        client.call("calc.helper", {"a": 1, "b": 2})
    assert skipped_methods(Calc()) == {"helper": "it does not take one payload, and has no @palm.rpc"}


def test_server_names_the_wrong_argument(client: Client) -> None:
    for payload, reason in (
        ({"b": 1}, "missing argument 'a'"),
        ({"a": 1, "bb": 1}, "no parameter 'bb'"),
        ({"a": "1"}, "argument 'a': Expected `int`"),
        ([1, 2], "must be a JSON object"),
    ):
        with pytest.raises(MessageFailed, match=reason):
            client.call("calc.add", payload)


def test_wrong_arguments_are_refused_before_sending(client: Client) -> None:
    cases: list[tuple[Any, tuple[Any, ...], str]] = [
        (Calc.add, (), "missing a required argument"),
        (Calc.add, ("1",), "argument 'a' is not int"),
        (Calc.show, (1, "no. "), "has no @palm.rpc"),
    ]
    for method, arguments, reason in cases:
        with pytest.raises(TypeError, match=reason):
            client.remote(method)(*arguments)
    with pytest.raises(BadRequest, match="not a public method"):
        client.remote(len)


def test_methods_are_stages_and_the_last_one_types_the_results(sim: Simulation, client: Client) -> None:
    sim.serve(Words, name="words")
    assert list(client.map([{"a": 1, "b": 2}], [Calc.add, "calc.double", Calc.show])) == ["#6"]
    assert list(client.map([1], Calc.double)) == [2] and list(client.map([1], Calc.show, returns=bytes)) == [b"#1"]
    assert client.call(Words.measure, "a bc") == [1, 2]


def test_servers_call_each_other(sim: Simulation, client: Client) -> None:
    sim.serve(FrontDesk, name="front_desk")
    sim.serve(FrontDesk, name="other")
    assert (client.remote(FrontDesk.ask)(1), client.remote(FrontDesk.aask, server="other")(2)) == (4, 5)


def test_async_client_awaits_remote_functions(sim: Simulation) -> None:
    found: list[Any] = []

    async def main(_: object) -> None:
        async with AsyncClient(world=SimWorld(sim.cluster, "async-client", "client")) as client:
            found.append(await client.remote(Calc.add)(2, b=3))
            found.append([one async for one in client.remote(Calc.count)(0, 2)])
            found.append([one async for one in client.map([1], Calc.show)])

    sim.cluster.world.host("user", machine="client").loop().run(main, None, lambda task: task.result())
    sim.run(30)
    assert found == [5, [0, 1], ["#1"]]


def test_signature_that_json_cannot_carry_is_refused() -> None:
    class Odd(RegisteredServer):
        @palm.rpc
        def take(self, number: complex) -> None: ...

    with pytest.raises(BadRequest, match="parameter 'number' of function 'take'"):
        functions_of(Odd(), ["take"])
    with pytest.raises(BadRequest, match="variadic positional parameter 'numbers'"):
        palm.rpc(lambda self, *numbers: None)

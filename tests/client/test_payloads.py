"""Typed payloads on the client: values are encoded by their own type, and results are decoded as `returns`."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import AsyncIterator, Iterator
from pathlib import Path, PurePosixPath
from typing import Any

import pytest

from palm import AsyncClient, Client, MessageFailed, RegisteredServer
from palm.errors import BadRequest
from palm.sim.portal import SimWorld
from palm.testing import Simulation, simulate


@dataclasses.dataclass
class Order:
    item: str
    count: int = 1


class Shop(RegisteredServer):
    def total(self, prices: list[int]) -> float:
        return sum(prices) / 2

    def more(self, order: Order) -> Order:
        return Order(order.item, order.count + 1)

    def shout(self, text: str) -> str:
        return text.upper()

    def raw(self, payload: bytes) -> bytes:
        return payload


class Desk(RegisteredServer):
    def ask(self, item: str) -> int:
        return self.call("shop.more", Order(item, 4), returns=Order).count

    async def aask(self, item: str) -> int:
        return (await self.acall("shop.more", Order(item, 6), returns=Order)).count


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with simulate(Shop, name="shop", seed=1) as simulation:
        simulation.serve(Desk, name="desk")
        yield simulation


@pytest.fixture
def client(sim: Simulation) -> Client:
    return sim.client()


def test_call_sends_and_returns_typed_values(client: Client) -> None:
    """Covers JSON, text, a dataclass, an optional type, and bytes in both directions."""
    assert client.call("shop.total", [1, 2], returns=float) == 1.5
    assert client.call("shop.more", Order("tea"), returns=Order) == Order("tea", 2)
    assert client.call("shop.shout", "grün", returns=str | None) == "GRÜN"
    assert client.call("shop.total", b"[1, 2]", returns=float) == 1.5
    assert client.call("shop.total", [1, 2], returns=bytes) == b"1.5"
    assert client.call("desk.ask", "tea", returns=int) == 5 and client.call("desk.aask", "tea", returns=int) == 7


def test_job_sends_and_returns_typed_values(client: Client) -> None:
    """This includes ordered jobs, and the ledger is unaffected."""
    assert sorted(client.map([[1], [2, 3]], "shop.total", returns=float)) == [0.5, 2.5]
    job = client.job(iter(["a", "b"]), ["shop.shout", "shop.shout"], returns=str, ordered=True)
    assert list(client.submit(job)) == ["A", "B"] and job.ledger.delivered == 2


def test_without_a_type_results_are_bytes(client: Client) -> None:
    """Payloads can still be values."""
    assert client.call("shop.total", [1, 2]) == b"1.5"
    assert list(client.map(["x", b"y"], "shop.shout", ordered=True)) == [b"X", b"Y"]


def test_undecodable_result_fails_only_its_message(client: Client) -> None:
    """It is reported according to `errors`, and the other messages continue."""
    with pytest.raises(MessageFailed, match=r"message 0 from shop.shout is not the int .*JSON is malformed"):
        client.call("shop.shout", "x", returns=int)
    sent: dict[str, Any] = {"payloads": ["1", "x", "3"], "route": "shop.shout", "returns": int, "ordered": True}
    one, error, three = client.map(**sent, errors="yield")
    assert (one, three) == (1, 3) and isinstance(error, MessageFailed) and error.sequence == 1
    assert list(client.map(**sent, errors="skip")) == [1, 3]


def test_unencodable_types_are_refused_before_sending(client: Client) -> None:
    """A bad `returns` type fails immediately, and a bad payload is reported with its index."""
    with pytest.raises(BadRequest, match="returns is complex: msgspec cannot represent complex"):
        client.job([b"1"], "shop.raw", returns=complex)
    with pytest.raises(TypeError, match="the payload of a call to shop.raw cannot be sent: JSON cannot represent nan"):
        client.call("shop.raw", float("nan"), returns=float)
    with pytest.raises(
        TypeError, match="message 1 of the job to shop.raw cannot be sent: object cannot be encoded as JSON"
    ):
        list(client.map([1, object()], "shop.raw", returns=int))


def test_async_client_sends_and_returns_typed_values(sim: Simulation) -> None:
    """Covers calls, and a job with an async source."""
    found: list[Any] = []

    async def prices() -> AsyncIterator[list[int]]:
        yield [1]
        yield [2, 3]

    async def main(_: object) -> list[Any]:
        async with AsyncClient(world=SimWorld(sim.cluster, "async-client", "client")) as client:
            order = await client.call("shop.more", Order("tea"), returns=Order)
            return [order, *[one async for one in client.map(prices(), "shop.total", returns=float, ordered=True)]]

    sim.cluster.world.host("user", machine="client").loop().run(main, None, lambda task: found.append(task.result()))
    sim.run(30)
    assert found == [[Order("tea", 2), 0.5, 2.5]]


async def one() -> AsyncIterator[bytes]:
    yield b"x"


@pytest.mark.parametrize(
    ("payloads", "expected"),
    [
        (None, r"are None: pass an iterable such as \[payload\] first, and then the route"),
        ("text", "are 'text': pass an iterable"),
        (b"bytes", "are b'bytes': pass an iterable"),
        (one(), "use AsyncClient"),
    ],
)
def test_invalid_source_is_refused_immediately(client: Client, payloads: Any, expected: str) -> None:
    """The error comes from `job`, before anything is submitted."""
    for route in ("shop.raw", [1, 2]):  # the second case has its arguments swapped
        with pytest.raises(TypeError, match=expected):
            client.job(payloads, route)  # type: ignore[arg-type]  # as above


def test_async_client_without_an_asyncio_loop_gets_a_helpful_error() -> None:
    """This happens under trio, for example."""
    connecting = AsyncClient("127.0.0.1:1", dead_letters="").connect()
    with pytest.raises(RuntimeError, match="running asyncio event loop, and there is none: .*trio.to_thread"):
        connecting.send(None)


class Colour(enum.StrEnum):
    RED = "red"


class Echo(RegisteredServer):
    def text(self, value: str) -> str:
        return value

    def either(self, value: int | str) -> int | str:
        return value

    def colour(self, value: Colour) -> Colour:
        return value

    def save(self, value: bytes) -> None:
        pass

    def find(self, value: int) -> int | None:
        return value or None


def test_strings_keep_their_meaning_in_calls_and_jobs(sim: Simulation) -> None:
    """This holds from the first message on, before which the client knew nothing about the server."""
    sim.serve(Echo, name="echo")
    assert sim.client().call("echo.text", Colour.RED) == b"red"
    assert sim.client().call("echo.colour", "red", returns=str) == "red"
    assert sim.client().call("echo.text", "123", returns=int | str) == "123"
    values = ["123", 123, "null", '"a"']
    assert list(sim.client().map(values, "echo.either", returns=int | str, ordered=True)) == values
    assert list(sim.client().map([Colour.RED], "echo.colour", returns=str)) == ["red"]


def test_call_returns_none_if_the_function_declares_it(sim: Simulation, client: Client) -> None:
    sim.serve(Echo, name="echo")
    assert client.call("echo.save", b"x") is None
    assert [client.call("echo.find", number, returns=int) for number in (0, 1)] == [None, 1]


@pytest.mark.parametrize("payload", [Path("a.txt"), [Path("a.txt")], {"file": PurePosixPath("a.txt")}])
def test_error_for_a_path_says_what_to_send_instead(client: Client, payload: Any) -> None:
    with pytest.raises(TypeError, match=r"send str\(path\) for its name, or path.read_bytes\(\) for its content"):
        client.call("shop.raw", payload)

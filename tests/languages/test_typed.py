"""Typed payloads and named parameters in Java and JavaScript, compared with Python's encodings."""

from __future__ import annotations

import math
import random
import shlex
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pydantic
import pytest

from palm import Client, HandlerFailed, MessageFailed
from palm.errors import BadRequest
from palm.payloads.codecs import encode_value
from palm.process.in_simulator import simulated
from palm.testing import simulate
from tests.gateway.conftest import Served, gateway
from tests.languages.conftest import JAVA_COMMAND
from tests.support.cluster import cluster
from tests.support.tools import require

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
ORDER = {"item": 'a"\\\n\x01ñ😀', "prices": [1.5, -0.25], "stock": {"tar": 2**53 - 1}, "next": None}

JAVA = pytest.mark.parametrize("program", ["java"], indirect=True)
NODE = pytest.mark.parametrize("program", ["node"], indirect=True)


@pytest.fixture(params=["java", "node"])
def program(request: pytest.FixtureRequest) -> list[str]:
    """The command for Typed.java or typed.mjs, without the argument that selects a server."""
    if request.param == "java":
        return [*JAVA_COMMAND, "-cp", request.getfixturevalue("classes"), "Typed"]
    return node_program()


def node_program() -> list[str]:
    require("node")
    return ["node", str(HERE / "typed.mjs")]


@contextmanager
def simulated_client(program: list[str], name: str = "shop") -> Iterator[Client]:
    with simulate(simulated([*program, name]), name=name, seed=7) as sim:
        yield sim.client(timeout=60)


def assert_rejected(client: Client, route: str, payload: object, reason: str) -> None:
    """Assert that the payload is blamed, as it is for a Python function with type hints."""
    with pytest.raises(MessageFailed, match="cannot read its payload") as caught:
        client.call(route, payload)
    assert not isinstance(caught.value, HandlerFailed)
    assert reason in str(caught.value)


def check_batch_with_a_bad_payload(client: Client) -> None:
    results = list(client.map([b"5", b"x", b"7", b"8"], "shop.numbered", ordered=True, errors="yield"))
    assert type(results.pop(1)) is MessageFailed
    assert results == [b"[5,0]", b"[7,2]", b"[8,3]"]


def test_reducers_and_scatter_gather_take_typed_values(program: list[str]) -> None:
    """The reducer's typed `key` function rejects the bad payload before it can fail a merge."""
    with simulated_client(program, "concat") as client:
        results = list(client.map([[3], [1, 4], b"x", [2]], "concat.merge", errors="yield"))
        results.remove(b"[1,2,3,4]")
        assert [(type(result), result.sequence) for result in results] == [(MessageFailed, 2)]
    with simulated_client(program, "squares") as client:
        assert client.call("squares.square", [1, 2, 3]) == b"[1,4,9]"


def test_branches_carry_typed_values(program: list[str]) -> None:
    with simulate(simulated([*program, "fork"]), name="fork", seed=7) as sim:
        sim.serve(simulated([*program, "meet"]), name="meet")
        sim.serve(simulated([*program, "shop"]), name="shop")
        route = ["fork.sides", {"left": ["shop.upper"], "right": ["shop.upper"]}, "meet.both"]
        assert list(sim.client(timeout=60).map([3], route)) == [b"[[3],[-3]]"]


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with cluster() as made:
        yield gateway(made)


def test_typed_client_calls_a_typed_server_on_real_processes(program: list[str], served: Served) -> None:
    shop = served.cluster.serve(script=f"exec: {shlex.join(program)} shop")
    try:
        called = subprocess.run([*program, served.url], stdout=subprocess.PIPE, text=True, timeout=120)
        assert called.stdout.split() == ["TAR", "5", "boats", "1.5", "MessageFailed"]
        with Client(served.cluster.endpoint, timeout=60) as client:
            assert client.call("shop.save", "stored") == b"stored5"
            assert_rejected(client, "shop.order", b"{", "JSON")
            check_batch_with_a_bad_payload(client)
    finally:
        shop.interrupt()
        shop.wait()


class ShopTests:
    """The tests of `shop` in every language. Those of a subclass share one process."""

    def test_values_have_the_same_bytes_as_in_python(self, client: Client) -> None:
        assert client.call("shop.upper", "añil") == "AÑIL".encode()
        nested = {**ORDER, "next": ORDER}
        assert client.call("shop.order", nested) == encode_value(nested)
        assert client.call("shop.split", "two boats") == b'["two","boats"]'
        assert list(client.map([3], "shop.count", ordered=True)) == [b"0", b"1", b"2"]
        assert client.call("shop.add", {"a": 2, "b": 3}) == b"5"
        assert client.call("shop.add", {"a": 2}) == b"12"
        with pytest.raises(HandlerFailed, match="JSON cannot represent Infinity"):
            client.call("shop.inverse", 0)
        assert_rejected(client, "shop.upper", b"\xff", "not ")
        for malformed in (b"", b"{", b"[1,]", b"01", b"1 2", b"1.", b'"\\x"', b'"\n"', b"NaN", b"[" * 100_000):
            assert_rejected(client, "shop.order", malformed, "JSON")
        check_batch_with_a_bad_payload(client)


class TestNodeServer(ShopTests):
    @pytest.fixture(scope="class")
    @staticmethod
    def client() -> Iterator[Client]:
        with simulated_client(node_program()) as client:
            yield client

    def test_refuses_values_that_json_would_change(self, client: Client) -> None:
        for kind, name in {"map": "Map", "bytes": "Buffer", "hole": "undefined", "date": "Date"}.items():
            with pytest.raises(HandlerFailed, match=f"JSON cannot represent {name}"):
                client.call("shop.lossy", f'"{kind}"')
        assert_rejected(client, "shop.order", {"id": 2**53 + 1}, "16 digits does not fit")
        exact = [f'"{2**53 + 1}', 0.30000000000000004, 2**53]
        assert client.call("shop.order", exact) == encode_value(exact)


class TestJavaServer(ShopTests):
    @pytest.fixture(scope="class")
    @staticmethod
    def client(classes: str) -> Iterator[Client]:
        with simulated_client([*JAVA_COMMAND, "-cp", classes, "Typed"]) as client:
            yield client

    def test_writes_floats_and_other_scalars_as_python_does(self, client: Client) -> None:
        generated = struct.unpack("2000d", random.Random(1).randbytes(16_000))
        floats = [0.0, -0.0, 2.0, 2e23, 0.1 + 0.2, *(10.0**n for n in range(-8, 24)), *filter(math.isfinite, generated)]
        untyped = {"floats": floats, "integers": [0, -(2**63), 2**64], "others": [True, None, "", {}, []]}
        scalars = {
            "size": "LARGE",
            "id": UUID(int=7),
            "day": date(2024, 2, 29),
            "at": datetime(2024, 2, 29, 1, 2, 3, 456000, UTC),
            "amount": Decimal("1.10"),
            "raw": b"\xff\x00",
            "tags": [3, 1],
            "rows": {1: [2, 3]},
        }
        assert client.call("shop.anything", untyped).split(b",") == encode_value(untyped).split(b",")
        assert list(client.map(["tar", ""], "shop.nonEmpty")) == [b"tar"]
        assert client.call("shop.scalars", scalars) == encode_value(scalars)
        assert client.call("shop.scalars", {**scalars, "raw": r"\xff00"}) == encode_value(scalars)  # from PostgreSQL
        # pydantic and Java write bytes differently, and each reads the other's.
        model = pydantic.create_model("Scalars", **{name: (type(value), ...) for name, value in scalars.items()})
        sent = model(**{**scalars, "raw": b"abcd"})
        assert client.call("shop.scalars", sent, returns=model).raw == b"abcd"
        assert_rejected(client, "shop.scalars", {**scalars, "size": "HUGE"}, "[SMALL, LARGE] at $.size")

    def test_names_the_field_or_parameter_that_does_not_match(self, client: Client) -> None:
        assert_rejected(client, "shop.order", {**ORDER, "prices": [1, "2"]}, "got a string at $.prices[1]")
        assert_rejected(client, "shop.order", {**ORDER, "item": None}, "expected a string, got null at $.item")
        assert_rejected(client, "shop.order", {**ORDER, "next": {}}, "missing field item at $.next")
        assert_rejected(client, "shop.add", {"a": 2**31}, "expected a 32-bit integer at $.a")
        assert_rejected(client, "shop.add", {"a": 1.5}, "expected a 32-bit integer at $.a")
        assert_rejected(client, "shop.add", {"b": 1}, "missing parameter a")
        assert_rejected(client, "shop.add", {"a": 1, "c": 1}, "unknown parameter c")
        assert client.call("shop.ping", {}) == client.call("shop.ping", b"") == b"pong"

    def test_serves_inherited_and_package_private_functions(self, client: Client) -> None:
        assert client.call("shop.hidden", "x") == b"x"
        assert client.call("shop.greet", "Ada") == b"hello Ada"
        assert client.call("shop.inherited", [1]) == b"[2]"
        assert client.call("shop.generic", "x") == b"x!"


@JAVA
def test_java_server_lists_every_function_that_it_cannot_serve(program: list[str]) -> None:
    with pytest.raises(BadRequest) as caught:
        simulated([*program, "unservable"])
    for problem in (
        "secret: it is private",
        "twice: another function is named twice",
        "thread: PALM has no encoding for java.lang.Thread",
        "later: PALM has no encoding for java.util.concurrent.CompletableFuture",
        "unnamed: its parameters have no names",
        "preset: the default of a is invalid",
        "batched: it must take one List",
        "both: it has threads = 2 and concurrency = 2",
    ):
        assert f"cannot serve Unservable.{problem}" in str(caught.value)


def test_java_server_does_not_start_if_a_method_that_is_not_public_cannot_be_served(classes: str) -> None:
    with pytest.raises(BadRequest) as caught:
        simulated([*JAVA_COMMAND, "-cp", classes, "Typed", "partly"])
    for method in "secret", "thread", "unnamed":
        assert f"cannot serve PartlyServable.{method}: " in str(caught.value)


def test_java_server_is_found_through_subclasses_interfaces_and_proxies(classes: str) -> None:
    found = subprocess.check_output([*JAVA_COMMAND, "-cp", classes, "io.palm.Discovery"], text=True)
    assert found.splitlines() == [
        "named BUTTERFLY [greet]",  # a subclass
        "renamed REGISTERED [greet]",  # with its own annotation
        "named BUTTERFLY [greet]",  # generated
        "named BUTTERFLY [greet]",  # anonymous
        "polite BUTTERFLY [bow]",  # a class with an annotated interface
        "polite BUTTERFLY [bow]",  # its generated subclass
        "textgreeter BUTTERFLY [greet]",  # a proxy of interfaces
        "textgreeter BUTTERFLY [greet]",  # a lambda
    ]


@NODE
@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ('{"takes": "xml"}', "takes is xml"),
        ('{"concurrentCalls": true}', "concurrentCalls is true; it must be a positive integer"),
        ('{"rate": 5}', "rate is 5; it must be a string"),
        ('{"concurrentCalls": 2, "concurrency": 2}', "it has both"),
    ],
)
def test_node_server_refuses_invalid_options(program: list[str], options: str, problem: str) -> None:
    with pytest.raises(BadRequest, match=f"cannot serve echo: {problem}"):
        simulated([*program, "unservable", options])

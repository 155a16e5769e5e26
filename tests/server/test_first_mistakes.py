"""A beginner's mistakes get the remedy. If a program could rely on the result, it stays, with one warning."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy
import pytest

import palm
from palm import Client, Files, MessageFailed, RegisteredServer
from palm.errors import BadRequest
from palm.runtime.user_code.declarations.functions import functions_of
from palm.testing import Simulation, simulate

IMAGES = {
    "jpg": b"\xff\xd8\xff\xe0\x00\x10JFIF\x00\x01\x01\n\xff\xdb" + bytes(range(256)),
    "tiny.jpg": b"\xff\xd8\xff\xe0\x00\x10JFIF\x00\n\xffa",  # also valid UTF-16
    "png": b"\x89PNG\r\n\x1a\n\x00\x00\x00\rIHDR",
    "webp": b"RIFF\x24\x00\x00\x00WEBPVP8 \x9d\x01\x2a",
}


class Measured(NamedTuple):
    image: bytes
    size: int


class FirstSteps(RegisteredServer):
    def upper(self, line: str) -> str:
        return line.upper()

    async def upper_async(self, line: str | None) -> str:
        return line.upper()

    def upper_stream(self, line: str) -> Iterator[str]:
        yield line.upper()

    @palm.function(batch=4)
    def upper_batch(self, line: list[str]) -> list[str]:
        return [one.upper() for one in line]

    def square(self, number: int) -> int:
        return number**2

    def echo(self, image: bytes) -> bytes:
        return image

    def measure(self, image: bytes) -> tuple[bytes, int]:
        return image, len(image)

    def raw_size(self, pair: tuple[bytes, int]) -> str:
        return type(pair).__name__

    def size(self, pair: Measured) -> int:
        return pair.size

    @palm.rpc
    def ping(self) -> str:
        return "pong"


@pytest.fixture
def client() -> Iterator[Client]:
    with simulate(FirstSteps) as sim:
        yield sim.client(timeout=60)


def warnings_in(caplog) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize("function", ["upper", "upper_async", "upper_stream", "upper_batch"])
def test_arguments_for_a_method_without_rpc_arrive_as_text_with_one_warning(function, client, caplog) -> None:
    results = client.map([{"line": "hello"}] * 3, f"first_steps.{function}", returns=str)
    assert list(results) == ['{"LINE":"HELLO"}'] * 3
    [warning] = warnings_in(caplog)
    assert "add @palm.rpc" in warning and "hello" not in warning


@pytest.mark.parametrize("text", ["hello", '{"other": 1}', '{"line": "a", "number": 1}', '{"line" is not JSON'])
def test_other_text_gives_no_warning(text, client, caplog) -> None:
    assert client.call("first_steps.upper", text, returns=str) == text.upper()
    assert warnings_in(caplog) == []


def test_arguments_that_cannot_be_read_as_the_payload_name_rpc(client) -> None:
    with pytest.raises(MessageFailed, match=r"add @palm\.rpc"):
        client.call("first_steps.square", {"number": 3})


def test_tuple_with_bytes_stays_raw_with_one_warning_whose_remedy_works(client, caplog) -> None:
    assert client.call("first_steps.raw_size", b"raw", returns=str) == "bytes" and warnings_in(caplog) == []
    results = client.map([b"hello"] * 3, ["first_steps.measure", "first_steps.raw_size"], returns=str)
    assert list(results) == ["bytes"] * 3
    [warning] = warnings_in(caplog)
    assert "tuple[bytes, int]" in warning and "NamedTuple" in warning
    assert client.call(["first_steps.measure", "first_steps.size"], b"hello", returns=int) == 5


def test_none_for_a_function_without_parameters_names_the_empty_dict(client) -> None:
    with pytest.raises(TypeError, match=r"pass \{\}"):
        client.call("first_steps.ping", None)
    assert client.call("first_steps.ping", {}, returns=str) == "pong"


@pytest.mark.parametrize("source", [Files("in.csv"), palm.Query("SELECT 1")], ids=["Files", "Query"])
def test_source_of_a_named_job_in_map_names_run(source, client) -> None:
    with pytest.raises(TypeError, match=r"use client\.run"):
        client.map(source, "first_steps.echo")


@pytest.mark.parametrize(
    ("hint", "remedy"), [(Path, "use str"), (list[Path], "use str"), (list[numpy.ndarray], "pass arrays")]
)
def test_parameter_that_json_lacks_gets_the_remedy_for_its_type(hint, remedy) -> None:
    class Server(RegisteredServer):
        @palm.rpc
        def load(self, source):
            pass

    Server.load.__annotations__["source"] = hint
    with pytest.raises(BadRequest, match=remedy):
        functions_of(Server(), ["load"])


def test_simulated_factory_needs_a_name() -> None:
    with Simulation() as sim, pytest.raises(BadRequest, match="pass name="):
        sim.serve(lambda: FirstSteps())


@pytest.mark.parametrize("name", [None, "shop"])
@pytest.mark.parametrize(
    ("server", "remedy"), [(FirstSteps(), "pass its class"), (lambda environ, start_response: [], "sim.serve_web")]
)
def test_serving_an_object_or_a_web_application_names_the_remedy(server, remedy, name) -> None:
    with Simulation() as sim, pytest.raises(BadRequest, match=remedy):
        sim.serve(server, name=name)


@pytest.mark.parametrize("suffix", IMAGES)
def test_image_that_is_read_as_lines_names_the_format(suffix, client, tmp_path, caplog) -> None:
    (tmp_path / f"a.{suffix}").write_bytes(IMAGES[suffix])
    run = client.run("job", Files(tmp_path, format="lines"), "first_steps.echo", max_failures=None)
    said = [*warnings_in(caplog), *(str(outcome.error) for outcome in run.failures())]
    assert any("--format whole" in text for text in said) and not any("cp1252" in text for text in said)


def test_one_image_file_for_all_results_is_refused_with_the_placeholder(client, tmp_path) -> None:
    with pytest.raises(BadRequest, match=r"'out/\{id\}\.png'"):
        client.run("job", [b"a"], "first_steps.echo", into=Files(tmp_path / "{name}.png"))


@pytest.mark.parametrize(
    ("name", "format", "result", "count"),
    [
        ("out", None, IMAGES["png"], 1),
        ("{name}.txt", None, b"a", 1),
        ("out", None, b"a", 0),
        ("out", "lines", b"\xff", 0),
    ],
)
def test_results_that_are_joined_by_mistake_give_one_warning(name, format, result, count, client, tmp_path, caplog):
    client.run("job", [result] * 3, "first_steps.echo", into=Files(tmp_path / name, format), window=1)
    assert (tmp_path / name).read_bytes() == (result + b"\n") * 3
    assert ["{id}" in warning for warning in warnings_in(caplog)] == [True] * count

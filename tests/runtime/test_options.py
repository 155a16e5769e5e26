"""Function options, and their validation at startup."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

import palm
from palm import RegisteredServer, SinkServer, SourceServer
from palm.errors import BadRequest
from palm.runtime.user_code.declarations.functions import functions_of
from palm.runtime.user_code.declarations.options import DEFAULT_OPTIONS, Options, options_of


def test_decorator_returns_the_same_function() -> None:
    """An undecorated function has no options."""

    def plain(self: object, payload: bytes) -> bytes:
        return payload

    assert options_of(plain) is DEFAULT_OPTIONS and palm.function(plain) is plain
    kinds = OSError, ValueError
    assert palm.function(retries=2, backoff=0.5, retry_on=kinds, timeout=3, codec="json")(plain) is plain
    assert options_of(plain) == Options(
        retries=2, backoff_ns=500_000_000, retry_on=kinds, timeout_ns=3_000_000_000, codec="json"
    )


REFUSED: list[tuple[dict[str, Any], str]] = [
    ({"retries": -1}, "'f': retries is -1; expected a whole number from 0 to 100"),
    ({"retries": 2.5}, "'f': retries is 2.5; expected a whole number"),
    ({"backoff": 0}, "'f': backoff is 0; expected a number of seconds above 0"),
    ({"timeout": "2s"}, "'f': timeout is '2s'; expected a number of seconds above 0"),
    ({"timeout": float("nan")}, "'f': timeout is nan; expected a number of seconds"),
    ({"concurrency": 0}, "'f': concurrency is 0; expected a whole number from 1"),
    ({"batch": True}, "'f': batch is True; expected a whole number from 1"),
    ({"codec": "yaml"}, "'f': codec is 'yaml'; expected one of 'bytes', 'text', 'json', 'pickle'"),
    ({"retry_on": "ValueError"}, "'f': retry_on is 'ValueError'; expected one or more exception types"),
    ({"retry_on": ()}, "'f': retry_on is (); expected one or more exception types"),
    ({"callers": "one"}, "'f': callers is 'one'; expected a list of names: ['one']"),
    ({"at_most_once": True, "retries": 1}, "'f' has at_most_once and retries=1: use only one of them"),
    ({"batch": 8, "bisect": 1}, "'f': bisect is 1; expected True or False"),
    ({"bisect": True}, "'f' has bisect=True but no batch to split: add batch=N"),
    ({"batch": 8, "bisect": True, "at_most_once": True}, "'f' has at_most_once and bisect=True, which runs messages"),
]


@pytest.mark.parametrize(("options", "expected"), REFUSED, ids=[str(options) for options, _ in REFUSED])
def test_out_of_range_options_are_rejected_at_decoration(options: dict[str, Any], expected: str) -> None:
    """The error names the function, option, value and range."""

    def f(self: object, payload: bytes) -> bytes:
        return payload

    with pytest.raises(BadRequest) as caught:
        palm.function(**options)(f)
    assert expected in str(caught.value)


def test_generator_cannot_take_batches() -> None:
    """Its results could not be matched to messages."""

    def f(self: object, payloads: list[bytes]) -> Any:
        yield b""

    async def g(self: object, payloads: list[bytes]) -> Any:
        yield b""

    for many in (f, g):
        with pytest.raises(BadRequest, match=f"'{many.__name__}' has batch=2 and yields"):
            palm.function(batch=2)(many)


def test_coroutine_cannot_use_the_process_option() -> None:
    """Coroutines are for waiting, and child processes are for CPU-bound work. The error suggests `def`."""

    async def f(self: object, payload: bytes) -> bytes:
        return payload

    with pytest.raises(BadRequest, match="'f' has process=True and is async: .* use `def`"):
        palm.function(process=True)(f)


class BadHints(RegisteredServer):
    def lock(self, payload: Callable[[], None]) -> bytes:
        return b""

    @palm.function(batch=2)
    def one(self, payload: str) -> str:
        return payload

    def several(self, payloads: list[bytes]) -> bytes:
        return payloads[0]

    def array(self, payload: bytearray) -> bytes:
        return bytes(payload)

    def unread(self, payload: "Nowhere") -> bytes:  # type: ignore[name-defined]  # noqa: F821, UP037
        return b""


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("lock", "function 'lock': msgspec cannot represent .* or codec='pickle'"),
        ("one", "function 'one' takes lists, but its type hint is str; write list"),
        ("several", "function 'several' takes a list of payloads: declare a batch size, as in @palm.function.batch"),
        ("array", "function 'array': a payload cannot be a bytearray; .* bytes"),
        ("unread", "function 'unread': its type hints cannot be read .*Nowhere"),
    ],
)
def test_hints_without_a_codec_are_rejected_at_startup(name: str, expected: str) -> None:
    with pytest.raises(BadRequest, match=expected):
        functions_of(BadHints(), [name])


class Split(SourceServer):
    def sort(self, number: int) -> tuple[str, int]:
        return ("odd" if number % 2 else "even"), number + 1

    def pair(self, number: int) -> bytes:
        return b"%d" % number


class Zipped(SinkServer):
    join = "zip"

    def all(self, parts: tuple[str | None, ...]) -> str:
        return "/".join(part or "-" for part in parts)


def test_named_outputs_and_joined_parts_are_typed() -> None:
    """The codec applies to the payload of a named output, and to each part."""
    assert functions_of(Split(), ["sort"])["sort"](b"3") == ("odd", b"4")
    assert functions_of(Zipped(), ["all"])["all"]((b"a", None)) == b"a/-"  # type: ignore[arg-type] a zip passes a tuple


class Ordered(SinkServer):
    join = "order"

    @palm.function(retries=2)
    def again(self, payload: bytes) -> bytes:
        return payload

    @palm.function(concurrency=4)
    def threaded(self, payload: bytes) -> bytes:
        return payload

    @palm.function(concurrency=1, timeout=2, batch=8)
    def kept(self, payloads: list[bytes]) -> list[bytes]:
        return payloads


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (
            "again",
            "'again' of class Ordered has retries=2, which lets later messages overtake one that failed.*'order'",
        ),
        ("threaded", "'threaded' of class Ordered has concurrency=4, which runs messages concurrently.*arrival"),
    ],
)
def test_options_that_break_sink_order_are_rejected_at_startup(name: str, expected: str) -> None:
    """The error suggests an alternative. Order-preserving options are allowed, and a sink that joins by arrival allows
    all.
    """
    with pytest.raises(BadRequest, match=expected):
        functions_of(Ordered(), [name])
    assert functions_of(Ordered(), ["kept"])

    class AsTheyCome(Ordered):
        join = "arrival"

    assert functions_of(AsTheyCome(), [name])


def test_bytes_function_is_served_without_a_wrapper() -> None:
    caller = Caller()
    assert functions_of(caller, ["asks"])["asks"] == caller.asks


class Caller(RegisteredServer):
    def asks(self, payload: bytes) -> bytes:
        return self.call("a.b", payload)


def test_new_option_turns_the_fast_paths_off() -> None:
    @dataclass(frozen=True, slots=True, kw_only=True)
    class WithNewOption(Options):
        audited: bool = False

    assert WithNewOption(rpc=True, at_most_once=True, rate=5).is_plain
    assert not WithNewOption(audited=True).is_plain

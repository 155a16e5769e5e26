"""Type hints choose the codec for every kind of function, or are rejected with a reason."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any, Literal

import pytest

import palm
from palm import (
    ButterflyServer,
    PartFailed,
    ReduceServer,
    RegisteredServer,
    ScatterGatherServer,
    SinkServer,
    SourceServer,
)
from palm.core.kinds import traits_of
from palm.errors import BadRequest
from palm.runtime.user_code.declarations.functions import functions_of, hooks_of
from palm.runtime.user_code.queues.fold import ReductionSettings
from palm.runtime.user_code.results.routing import RefusedResult
from palm.testing import simulate


def logged(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def inner(*arguments: Any) -> Any:
        return function(*arguments)

    return inner


class Work(RegisteredServer):
    def plain(self, number: int) -> int:
        return number + 1

    @logged
    def decorated(self, number: int) -> int:
        return number + 1

    preset = functools.partialmethod(plain)

    def several(self, number: int) -> Iterator[int]:
        yield from (number, number + 1)

    def listed(self, number: int) -> Iterable[int]:
        return [number, number + 1]

    async def later(self, number: int) -> int:
        return number + 1

    async def several_later(self, number: int) -> AsyncIterator[int]:
        yield number
        yield number + 1

    @palm.function(process=True)
    def in_child(self, number: int) -> int:
        return number + 1

    @palm.function(batch=4)
    def together(self, numbers: tuple[int, ...]) -> list[int]:
        assert isinstance(numbers, tuple)
        return [number + 1 for number in numbers]

    def lies(self, number: int) -> int:
        return f"{number}"  # type: ignore[return-value] the case under test


class Parallel(ButterflyServer):
    plain = Work.plain


ONE, TWO = [b"2"], [b"1", b"2"]


@pytest.mark.parametrize(
    ("kind", "function", "expected"),
    [
        (Work, "plain", ONE),
        (Work, "decorated", ONE),
        (Work, "preset", ONE),
        (Work, "several", TWO),
        (Work, "listed", [b"[1,2]"]),
        (Work, "later", ONE),
        (Work, "several_later", TWO),
        (Work, "in_child", ONE),
        (Work, "together", ONE),
        (Parallel, "plain", ONE),
    ],
)
def test_function_arguments_and_results_follow_its_hints(kind: type[Any], function: str, expected: list[bytes]) -> None:
    """This holds however the function is written and wherever it runs."""
    with simulate(kind, name="work", functions=[function], instances=2, seed=1) as sim:
        assert list(sim.client().map([b"1"], f"work.{function}", ordered=True)) == expected


def test_result_of_the_wrong_type_fails_and_names_both_types() -> None:
    """Callers that expect a number would otherwise get text."""
    with pytest.raises(RefusedResult, match="returned a value that is not int: Expected `int`, got `str`"):
        functions_of(Work(), ["lies"])["lies"](b"1")


def test_none_and_exceptions_are_not_encoded() -> None:

    class Few(RegisteredServer):
        def maybe(self, number: int) -> int | None:
            return number or None

        @palm.function(batch=4)
        def together(self, numbers: list[int]) -> list[int]:
            return [number or error for number in numbers]  # type: ignore[misc]  # an exception stands for a result

    error = ValueError("none")
    functions = functions_of(Few(), ["maybe", "together"])
    assert [functions["maybe"](payload) for payload in (b"0", b"1")] == [None, b"1"]
    assert functions["together"]([0, 1]) == [error, b"1"]


class Total(ReduceServer):
    def key(self, number: int) -> int:
        return number % 2

    def add(self, one: int, other: int) -> int:
        return one + other

    def untyped(self, one, other):  # type: ignore[no-untyped-def] untyped, like most user code
        return one + other

    def join(self, one: str, other: str) -> str:
        return one + other

    def by_hand(self, one: int, other: int):  # type: ignore[no-untyped-def] without a hint, the result is bytes
        return b"%d" % (one + other)


def test_reduction_arguments_and_results_follow_its_hints() -> None:
    """Numbers are added instead of concatenated, and `key` also gets a number."""
    functions = functions_of(Total(), ["add", "untyped", "join", "by_hand"])
    assert {name: function(b"1", b"2") for name, function in functions.items()} == {  # type: ignore[call-arg] reducers take two arguments
        "add": b"3",
        "untyped": b"12",
        "join": b"12",
        "by_hand": b"3",
    }
    reducing = ReductionSettings.of(traits_of(Total()))
    assert reducing is not None and reducing.key is not None and reducing.key(b"3").encoded == b"1"


class Sum(ReduceServer):
    add = Total.add


def test_lone_message_of_a_reduction_is_validated() -> None:
    """It becomes the result without passing through any function."""
    with simulate(Total, name="total", instances=2, seed=1) as sim:
        sim.serve(Sum, name="sum")
        client = sim.client()
        results = list(client.map([b"1", b"2", b"3", b"x", b"5"], "total.add", errors="yield"))
        assert sorted(one for one in results if isinstance(one, bytes)) == [b"2", b"9"]
        with pytest.raises(palm.MessageFailed, match="cannot read its payload as int"):
            list(client.map([b"x"], "sum.add"))


class Mixed(ReduceServer):
    def payloads(self, one: int, other: str) -> int:
        return one

    def result(self, one: int, other: int) -> list[int]:
        return [one, other]

    def half(self, one: int, other) -> int:  # type: ignore[no-untyped-def] the case under test
        return one


@pytest.mark.parametrize(
    ("function", "expected"),
    [("payloads", "int, str -> int"), ("result", r"int, int -> list\[int\]"), ("half", "int, None -> int")],
)
def test_reduction_with_mixed_types_is_rejected(function: str, expected: str) -> None:
    """Its results become its arguments."""
    with pytest.raises(BadRequest, match=f"'{function}' is a reduction.* its hints are {expected}"):
        functions_of(Mixed(), [function])


class Sorts(SourceServer):
    def sort(self, number: int) -> tuple[Literal["odd", "even"], int] | None:
        return ("odd" if number % 2 else "even", number + 1) if number else None

    def tell(self, number: int) -> tuple[Literal["odd"], int] | tuple[Literal["even"], str]:
        return ("odd", number) if number % 2 else ("even", f"{number}!")

    def deal(self, number: int) -> Iterator[tuple[str, int] | int]:
        yield "odd", number
        yield number


def test_each_named_output_uses_its_own_type() -> None:
    functions = functions_of(Sorts(), ["sort", "tell", "deal"])
    assert [functions["sort"](payload) for payload in (b"0", b"1", b"2")] == [None, ("odd", b"2"), ("even", b"3")]
    assert [functions["tell"](payload) for payload in (b"1", b"2")] == [("odd", b"1"), ("even", b"2!")]
    assert list(functions["deal"](b"1")) == [("odd", b"1"), b"1"]


class Zipped(SinkServer):
    join = "zip"

    def pair(self, parts: tuple[int, str | None]) -> str:
        return f"{parts[0] + 1} {parts[1]}"

    def sort(self, parts: list[int]) -> list[int]:
        parts.sort()
        return parts


def test_joined_parts_are_decoded_by_position() -> None:
    """They are passed as a list if the hint says so."""
    pair, sort = (functions_of(Zipped(), [name])[name] for name in ("pair", "sort"))
    assert pair((b"1", b"x")) == b"2 x" and pair((b"1", None)) == b"2 None"  # type: ignore[arg-type] a zip passes a tuple
    assert sort((b"2", b"1")) == b"[1,2]"  # type: ignore[arg-type] as above
    with pytest.raises(RefusedResult, match="takes 2 parts according to its type hint, but received 3"):
        pair((b"1", b"x", b"y"))  # type: ignore[arg-type] as above


class Lengths(ScatterGatherServer):
    partial = "show"

    def scatter(self, text: str) -> list[str]:
        return text.split()

    def measure(self, word: str) -> int:
        if word == "bad":
            raise ValueError(word)
        return len(word)

    def gather(self, lengths: list[int | PartFailed]) -> int:
        lengths.append(1)
        return sum(length for length in lengths if isinstance(length, int))


class Slices(Lengths):
    async def scatter(self, text: str) -> AsyncIterator[list[str]]:  # type: ignore[override] a different signature on purpose
        yield text.split()
        yield [text]

    measure = scatter  # type: ignore[assignment] as above


def test_async_generator_can_yield_lists() -> None:
    """This holds for both scattered parts and ordinary results."""

    async def results(function: Callable[..., Any]) -> list[bytes]:
        return [one async for one in function(b"a b")]

    for function in (hooks_of(Slices())["scatter"], functions_of(Slices(), ["measure"])["measure"]):
        assert asyncio.run(results(function)) == [b'["a","b"]', b'["a b"]']


def test_list_hints_of_scatter_and_gather_describe_the_parts() -> None:
    """A failed part keeps its position."""
    with simulate(Lengths, name="lengths", instances=2, seed=1) as sim:
        assert sim.client().call("lengths.measure", b"a bad word") == b"6"

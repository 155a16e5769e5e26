"""The problems that `check_reduction` detects, and its messages."""

from __future__ import annotations

from contextlib import nullcontext

import numpy
import pytest
from hypothesis import strategies as st

from palm import MapReduceServer, ReduceServer
from palm.testing import check_reduction

NUMBERS = st.integers(-99, 99).map(lambda number: b"%d" % number)


class Sum(ReduceServer):
    def add(self, one, other):
        return b"%d" % (int(one) + int(other))


class Less(Sum):
    def take(self, one, other):
        return b"%d" % (int(one) - int(other))


class Mean(ReduceServer):
    def key(self, payload):
        return payload[:1]

    def mean(self, one, other):
        return (one[:1] + b"%d") % ((int(one[1:]) + int(other[1:])) // 2)


class Keyed(Sum):
    def key(self, payload):
        return int(payload)


def test_associative_reduction_passes() -> None:
    """The reduction can be a server, a class or a function, and need not be commutative. Payloads are generated or
    listed.
    """
    check_reduction(Sum, NUMBERS)
    check_reduction(Sum(), [b"1", b"2", b"-3"])
    check_reduction(lambda one, other: one + other, st.binary(max_size=4))


@pytest.mark.long
def test_float_rounding_is_tolerated() -> None:
    """This applies to numbers, dicts and arrays, but a larger error still fails."""
    floats = st.floats(-100, 100)

    def total(one: dict[str, float], other: dict[str, float]) -> dict[str, float]:
        return {"sum": one["sum"] + other["sum"]}

    def arrays(one: numpy.ndarray, other: numpy.ndarray) -> numpy.ndarray:
        return one + other

    def rounded(one: float, other: float) -> float:
        return round(one + other, 1)

    check_reduction(total, floats.map(lambda number: {"sum": number}))
    check_reduction(arrays, st.lists(floats, min_size=2, max_size=2).map(numpy.array))
    with pytest.raises(AssertionError, match="^rounded is not associative"):
        check_reduction(rounded, floats)


def test_non_associative_reduction_fails_with_a_minimal_example() -> None:
    """The error names the function and shows both results."""
    with pytest.raises(AssertionError) as caught:
        check_reduction(Less, NUMBERS)
    assert str(caught.value) == (
        "take is not associative: take(take(b'0', b'0'), b'1') = b'-1', but take(b'0', take(b'0', b'1')) = b'1' "
        "(use values that combine in any grouping: for a mean, carry the sum and the count)"
    )


def test_mean_is_detected_among_messages_of_one_key() -> None:
    """Messages with different keys are never combined, so they are not tried together."""
    letters = st.tuples(st.sampled_from([b"a", b"b"]), st.integers(0, 9)).map(lambda one: b"%s%d" % one)
    with pytest.raises(AssertionError, match="^mean is not associative"):
        check_reduction(Mean, letters)


def test_wrong_key_or_result_type_is_reported() -> None:
    """The error shows the payload that caused it."""
    with pytest.raises(AssertionError, match=r"^key is int, but must be bytes or str: key\(b'0'\) = 0$"):
        check_reduction(Keyed, NUMBERS)
    with pytest.raises(AssertionError, match="returns int, but must return bytes"):
        check_reduction(lambda one, other: 1, NUMBERS)


class Letters(MapReduceServer):
    def map(self, word: str) -> list[tuple[str, set[int]]]:
        return [(letter, {8 * index}) for index, letter in enumerate(word)]

    def union(self, one: set[int], other: set[int]) -> set[int]:
        other |= one
        return other


class LettersInOne(Letters):
    def without(self, one: set[int], other: set[int]) -> set[int]:
        return one - other


class LettersAsList(Letters):
    def union(self, one, other):
        return [*one, *other]


class LettersWithoutHint(MapReduceServer):
    def map(self, word):
        yield word, (1, 2)

    def first(self, one, other):
        return one


def test_map_reduce_is_checked_on_the_values_that_map_produces() -> None:
    words = ["a", "ba", "cba"]
    check_reduction(Letters, words, examples=30)
    with pytest.raises(AssertionError, match=r"without is not associative: without\(without\(b'\[0\]'"):
        check_reduction(LettersInOne, words, examples=30)
    with pytest.raises(
        AssertionError, match=r"union\(b'\[0\]', b'\[0\]'\) returned a value of type list that encoding"
    ):
        check_reduction(LettersAsList, words)
    with pytest.raises(AssertionError, match=r"map\(b'a'\) returned a value of type tuple that encoding"):
        check_reduction(LettersWithoutHint, words)


@pytest.mark.parametrize("is_copied", [False, True])
def test_shared_object_that_a_map_reduce_changes_is_found(is_copied: bool) -> None:
    no_tags: set[str] = set()

    class Tags(MapReduceServer):
        def map(self, tag: str) -> list[tuple[str, dict[str, set[str]]]]:
            return [("key", {"tags": {tag}} if tag else {})]

        def union(self, one: dict[str, set[str]], other: dict[str, set[str]]) -> dict[str, set[str]]:
            if not one and not other:
                return {"tags": set(no_tags) if is_copied else no_tags}
            one.setdefault("tags", set()).update(other.get("tags", ()))
            return one

    with nullcontext() if is_copied else pytest.raises(AssertionError, match="union.* puts a shared object inside"):
        check_reduction(Tags, ["", "a"])

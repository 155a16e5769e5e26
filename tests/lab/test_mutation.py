"""Mutations change the intended code, and fail if they match nothing."""

from __future__ import annotations

from functools import lru_cache

import pytest

from palm.lab.mutation import (
    Mutation,
    disable_condition,
    mutant,
    prepend,
    remove_statements,
    replace_handler,
    replace_name,
    replace_result,
)
from palm.lab.planted import Planted

MIN_COIN = 3


class Till:
    """The class that these tests mutate."""

    def __init__(self) -> None:
        self.coins: list[int] = []

    def put(self, coin: int) -> int:
        size = coin
        if size < MIN_COIN or self.coins.count(size):
            return 0
        try:
            self.coins.insert(10 // (size - 7), size)
        except ZeroDivisionError:
            return -1
        return sum(self.coins)

    @property
    def is_empty(self) -> bool:
        return not self.coins


@lru_cache
def least() -> int:
    return MIN_COIN


def put(mutation: Mutation, *coins: int) -> list[int]:
    function, code = mutant(f"{__name__}:Till.put", mutation)
    original, function.__code__ = function.__code__, code
    try:
        till = Till()
        return [till.put(coin) for coin in coins]
    finally:
        function.__code__ = original


@pytest.mark.parametrize(
    ("mutation", "expected"),
    [
        (prepend("pass"), [0, 5, 0, -1, 13]),
        (remove_statements("insert"), [0, 0, 0, 0, 0]),
        (disable_condition("MIN_COIN"), [1, 6, 0, -1, 14]),
        (disable_condition("MIN_COIN", "count"), [1, 6, 11, -1, 19]),
        (replace_name("MIN_COIN", "{} + 3"), [0, 0, 0, -1, 8]),
        (replace_name("sum", "100"), [0, 100, 0, -1, 100]),
        (replace_name("count", "False"), [0, 5, 10, -1, 18]),
        (replace_result("{} + 1"), [1, 6, 1, 0, 14]),
        (prepend("coin = 9"), [9, 0, 0, 0, 0]),
        (replace_handler("ZeroDivisionError", "return coin"), [0, 5, 0, 7, 13]),
    ],
    ids=["sound", "without", "never", "never both", "filled in", "called", "a method", "result", "first", "caught"],
)
def test_mutation_changes_the_named_code(mutation: Mutation, expected: list[int]) -> None:
    """The coins 1, 5, 5, 7 and 8 are normally too small, accepted, a duplicate, an error and accepted."""
    assert put(mutation, 1, 5, 5, 7, 8) == expected


def test_properties_and_wrapped_functions_can_be_mutated() -> None:
    assert mutant(f"{__name__}:Till.is_empty", prepend("return False"))[0].__name__ == "is_empty"
    assert mutant(f"{__name__}:least", replace_name("MIN_COIN", "0"))[0] is least.__wrapped__


@pytest.mark.parametrize(
    ("where", "mutation", "reason"),
    [
        (
            "core.delivery.dedup:DedupTable.took",
            prepend("pass"),
            "palm.core.delivery.dedup:DedupTable.took is not a function",
        ),
        (
            "core.delivery.dedup:DedupTable.mark_running",
            remove_statements("frobnicate"),
            "no code in the function mentions frobnicate",
        ),
        (
            "core.delivery.dedup:DedupTable.mark_running",
            remove_statements("sequence"),
            "no code in the function mentions sequence",
        ),
        ("core.delivery.dedup:DedupTable.mark_running", replace_handler("KeyError", "pass"), "has no such construct"),
        ("core.delivery.dedup:DedupTable.mark_running", prepend("return number > 3"), "there is no number"),
    ],
    ids=["no function", "no such name", "a local variable", "no such handler", "what it does not know"],
)
def test_planted_bug_that_matches_nothing_is_an_error(where: str, mutation: Mutation, reason: str) -> None:
    """The error names the bug, location and reason, so stale entries cannot go unnoticed."""
    with (
        pytest.raises(ValueError, match=f"planted bug gone: .*{reason}"),
        Planted("gone", where, mutation, "").applied(),
    ):
        pass

"""Scales the long tests: CI generates a quarter of their examples, and `nox -s whole` generates all."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Sequence
from math import ceil
from typing import TypeVar

import pytest

T = TypeVar("T")

ALL = "PALM_ALL_EXAMPLES" in os.environ

first_seed = 0
"""The value of `--hypothesis-seed`, with which `nox -s seeds` gives new seeds to tests without Hypothesis too."""

are_few = False
"""True while a model runs in the short selection. It need not reach its rare states then."""

MIN_FEW = 2
"""The first example of Hypothesis is its simplest, which alone would test little."""


def few(examples: int) -> int:
    """Return how many of a model's examples the short selection runs."""
    if examples < 2 * MIN_FEW:  # each is expensive
        return 1
    return max(MIN_FEW, ceil(examples / 10))


def thinned(examples: Sequence[T]) -> Sequence[T]:
    """Return the examples of a model that has its own loop, or the first few of them in the short selection."""
    return examples[: few(len(examples))] if are_few else examples


def scaled(examples: int) -> int:
    return examples if ALL else examples // 4


def seeds(count: int, in_ci: int = 1) -> list[object]:
    """Return `count` seeds as parameters of a test. All but the first `in_ci` are marked `long`."""
    return [pytest.param(first_seed + index, marks=[pytest.mark.long] * (index >= in_ci)) for index in range(count)]


def sampled(cases: Iterable[object], in_ci: Collection[object]) -> list[object]:
    """Return `cases` as parameters of a test, and mark those that are not `in_ci` as `long`.

    A tuple has a value for each of several arguments.
    """
    cases = list(cases)
    assert all(case in cases for case in in_ci), f"CI's sample {in_ci} is not among the cases"
    parameters = []
    for case in cases:
        values = case if isinstance(case, tuple) else (case,)
        parameters.append(pytest.param(*values, marks=[pytest.mark.long] * (case not in in_ci)))
    return parameters

"""Scales the long tests: CI generates a quarter of their examples, and `nox -s whole` generates all."""

from __future__ import annotations

import os

import pytest

ALL = "PALM_ALL_EXAMPLES" in os.environ
LONG_SCENARIOS = ("flow/many-results",)
"""The bug that it finds is found by `tests/core/test_many_parts.py`, too."""


def scaled(examples: int) -> int:
    return examples if ALL else examples // 4


def seeds(count: int, in_ci: int = 1) -> list[object]:
    """Return `count` seeds as parameters of a test. All but the first `in_ci` are marked `long`."""
    return [pytest.param(seed, marks=[pytest.mark.long] * (seed >= in_ci)) for seed in range(count)]

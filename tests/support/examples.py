"""Scales the long tests: CI generates a quarter of their examples, and `nox -s whole` generates all."""

from __future__ import annotations

import os

ALL = "PALM_ALL_EXAMPLES" in os.environ
LONG_SCENARIOS = ("flow/many-results",)
"""The bug that it finds is found by `tests/core/test_many_parts.py`, too."""


def scaled(examples: int) -> int:
    return examples if ALL else examples // 4

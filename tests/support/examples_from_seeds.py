"""Runs a model that generates its own examples from a seed.

Use it if a model can afford only tens of examples. The first ones that Hypothesis builds are small and alike.
"""

from __future__ import annotations

from collections.abc import Callable

from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from tests.support.examples import ALL


def random_examples(in_ci: int) -> Callable:
    """Call a test with this many values of `seed`, or thirty times as many in `nox -s whole`."""
    options = settings(max_examples=in_ci * (30 if ALL else 1), phases=[Phase.generate])  # a seed does not shrink
    return lambda test: options(given(seed=st.integers(0, 2**32))(test))

"""The strategy for a simulation's seed, which also makes a machine's examples independent of each other.

Hypothesis follows each new example with up to six mutations, which differ from it in one place. That suits cheap tests,
but a hundred simulations then try only about seventeen different placements of faults. Hypothesis skips a mutation that
begins with a value that a filter has rejected, so this strategy begins with one.
"""

from __future__ import annotations

from itertools import count

from hypothesis import strategies as st

SEEDS = st.integers(0, 2**32)
FEW_SEEDS = st.integers(0, 7)
"""Shrinking tries dozens of runs for a large seed, and the faults vary the timing far more than the seed does."""


def unmutated_seeds() -> st.SearchStrategy[int]:
    """Return a strategy for one example. It must be the first that the example uses."""
    tries = count()

    def is_not_first(seed: int) -> bool:
        return next(tries) > 0

    return SEEDS.filter(is_not_first).flatmap(lambda _: FEW_SEEDS)

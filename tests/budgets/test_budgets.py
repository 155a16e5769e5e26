"""No shape of route becomes slower unnoticed."""

from __future__ import annotations

import pytest

from tests.budgets.costs import Cost, measure, recorded
from tests.budgets.shapes import SHAPES

SLACK = Cost(simulated_us=1.5, frames=1.5, calls=1.25)
"""The budget as a multiple of the recorded cost. A job has few round trips and frames, so they vary more."""


@pytest.mark.parametrize("name", SHAPES)
def test_shape_stays_within_its_budget(name: str) -> None:
    cost, calls = measure(name)
    columns = zip(Cost._fields, cost, recorded()[name], SLACK, strict=True)
    excess = [f"{field} rose from {old} to {new}" for field, new, old, slack in columns if new > old * slack]
    assert not excess, (
        f"for each message, {' and '.join(excess)}. Called most: {', '.join(dict(calls.most_common(5)))}. "
        f"If that is intended, run `python -m tests.budgets.costs --record {name}`"
    )

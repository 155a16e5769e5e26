"""The number of Hypothesis examples under `explore` is the one that the manual states."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.testing import explore


@pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")
@pytest.mark.parametrize(
    ("options", "count"),
    [(None, 20), ({"deadline": None}, 100), ({"max_examples": 100}, 100), ({"max_examples": 7}, 7)],
)
def test_count_is_20_only_without_a_settings_decorator(options, count):
    counts = set()

    @given(st.none())
    def check(nothing):
        counts.add(settings().max_examples)

    if options is not None:
        check = settings(**options)(check)
    explore(budget_s=0.01)(check)()
    assert counts == {count}

"""The exponential backoff that all retry loops share."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from palm.core.backoff import Backoff


def test_delay_doubles_up_to_the_maximum() -> None:
    backoff = Backoff(first_ns=100, max_ns=1000)
    assert [backoff.delay_ns(failures) for failures in range(7)] == [100, 100, 200, 400, 800, 1000, 1000]
    assert backoff.delay_ns(10**12) == 1000


@given(failures=st.integers(1, 100), sample=st.floats(0, 1))
def test_jitter_only_shortens_a_delay_and_by_at_most_its_fraction(failures: int, sample: float) -> None:
    backoff = Backoff(first_ns=1000, max_ns=64_000, jitter=0.25)
    full = backoff.delay_ns(failures)
    assert backoff.delay_ns(failures, 0.0) == 0.75 * full <= backoff.delay_ns(failures, sample) <= full

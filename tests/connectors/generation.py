"""Hypothesis settings for the tests that compare PALM with other programs."""

from hypothesis import HealthCheck, settings

from tests.support.examples import ALL


def generated(examples):
    """Generate this many examples in CI, and twenty times as many in `nox -s whole`. The examples share fixtures."""
    return settings(max_examples=examples * (20 if ALL else 1), suppress_health_check=list(HealthCheck))

"""A pytest plugin with the Hypothesis settings of all tests, including those that run in a pytest of their own.

Nothing fails for being slow, because the machine may be busy. Every run generates the same examples, so that a failure
points to the change under test. `--hypothesis-seed N` generates other examples, and `nox -s seeds` passes a new seed.
A test would ignore that seed if it set `derandomize` itself. `--hypothesis-profile first` stops at the first failing
example without shrinking it.
"""

from __future__ import annotations

import sys

import pytest
from hypothesis import HealthCheck, Phase, settings

from tests.support import examples

settings.register_profile("palm", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("first", settings.get_profile("palm"), phases=[Phase.explicit, Phase.generate])
settings.load_profile("palm")


def pytest_configure(config: pytest.Config) -> None:
    if (seed := config.getoption("hypothesis_seed", None)) is None:
        return
    examples.first_seed = int(seed)
    for name in ("palm", "first"):  # `derandomize` would make Hypothesis ignore the seed
        settings.register_profile(name, settings.get_profile(name), derandomize=False, database=None)
    settings.load_profile(config.getoption("hypothesis_profile") or "palm")


def pytest_sessionstart() -> None:
    # Hypothesis draws some values from the constants of the project's imported modules, and has no setting for that.
    # The examples would depend on which tests ran before, and parsing all of PALM takes seconds.
    providers = sys.modules.get("hypothesis.internal.conjecture.providers")  # the oldest supported version has none
    if providers:
        providers.is_local_module_file = lambda path: False


def nested_pytest_options(config: pytest.Config) -> list[str]:
    """Return the options that give another pytest process these settings, and this run's seed and size."""
    options = ["-p", __name__]
    if examples.are_few:
        options += ["-p", "tests.support.few_examples", "--few-examples"]
    if (seed := config.getoption("hypothesis_seed", None)) is not None:
        options += ["-p", "hypothesispytest", f"--hypothesis-seed={seed}"]
    return options

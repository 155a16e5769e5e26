"""Resets the shared state of `Mail` and `Steps` for each test."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from palm.testing import Simulation, simulate
from tests.tasks import mail, steps


@pytest.fixture(autouse=True)
def nothing_has_run() -> None:
    mail.RUNS.clear()
    steps.SPANS.clear()
    steps.BROKEN.clear()
    mail.BROKEN["smtp"] = False


@pytest.fixture
def sim() -> Iterator[Simulation]:
    """A simulation with one instance of `Mail`."""
    with simulate(mail.Mail, name="mail", seed=1) as simulation:
        yield simulation


@pytest.fixture
def steps_sim() -> Iterator[Simulation]:
    """A simulation with one instance of `Steps`."""
    with simulate(steps.Steps, name="steps", seed=1) as simulation:
        yield simulation

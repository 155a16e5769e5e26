"""Resets the shared state of `Mail` for each test."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from palm.testing import Simulation, simulate
from tests.tasks import mail


@pytest.fixture(autouse=True)
def nothing_has_run() -> None:
    mail.RUNS.clear()
    mail.BROKEN["smtp"] = False


@pytest.fixture
def sim() -> Iterator[Simulation]:
    """A simulation with one instance of `Mail`."""
    with simulate(mail.Mail, name="mail", seed=1) as simulation:
        yield simulation

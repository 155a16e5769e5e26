"""Provides the environment variables of a run on real processes, and the throwaway PostgreSQL that they name."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager

from palm.errors import ScenarioError
from palm.scenario.modules import add_to_path
from palm.scenario.scenario import Scenario
from palm.sim.services.postgres.server import REQUIREMENT, TemporaryServer, find_programs

JOURNAL = "PALM_JOURNAL"

_SETTINGS = {"fsync": "off", "max_connections": "200", "max_prepared_transactions": "20", "timezone": "UTC"}
"""The limits and the time zone are those of the simulator's server."""


@contextmanager
def throwaway_database(scenario: Scenario) -> Iterator[str]:
    """Start the scenario's PostgreSQL, and yield the URL of its empty database, or "" if it declares none."""
    if scenario.world.database is None:
        yield ""
        return
    programs = find_programs()
    if programs is None:
        raise ScenarioError(f"{scenario.file}: world.services: the database needs {REQUIREMENT}")
    with closing(TemporaryServer(programs, _SETTINGS)) as server:
        server.create_database()
        yield server.url


def enter_environment(scenario: Scenario, variables: Mapping[str, str]) -> None:
    """Prepare a new process to import the scenario's code."""
    os.environ.update(variables)
    time.tzset()
    add_to_path(scenario.modules)

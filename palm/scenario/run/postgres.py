"""Starts the PostgreSQL database that a scenario declares."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Mapping
from dataclasses import dataclass
from unittest import SkipTest

from palm.errors import ScenarioError
from palm.scenario.postgres_urls import replace_urls
from palm.scenario.service_addresses import fill_placeholders
from palm.scenario.services import ServiceBlock
from palm.scenario.sources import CodeRef
from palm.scenario.user_code import function_of
from palm.sim.services.postgres.server import REQUIREMENT, shared_server
from palm.sim.services.services import Services
from palm.sim.user_code.environment import thread
from palm.sim.user_code.patching.patches import patched
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.sim.user_code.user_files import describe_error


def start_postgres(services: Services, name: str, block: ServiceBlock, env: Mapping[str, str]) -> str:
    """Provide the database, put its URL into the environment variables that `env` has set, and return that URL."""
    declared, setup = block.database, block.setup
    assert declared is not None, "the block declares PostgreSQL"
    try:
        url = shared_server().url
    except SkipTest:
        raise ScenarioError(f"this service needs {REQUIREMENT}") from None
    for variable in env:
        os.environ[variable] = fill_placeholders(replace_urls(os.environ[variable], declared, url), name, block, url)
    if setup is None:
        return services.add_postgres(None, declared)
    return services.add_postgres(_Setup(setup, setup.file.read_bytes(), dict(env)), declared)


@dataclass(frozen=True)
class _Setup:
    """Runs a scenario's `setup` function. A later run with equal fields starts from a copy of the result."""

    function: CodeRef
    source: bytes
    env: Mapping[str, str]

    def __call__(self, url: str) -> None:
        file, name = self.function.file, self.function.class_name
        setup = function_of(self.function)
        try:
            with patched(thread, "test_clocks", (_SetupClock(),)):
                if inspect.iscoroutine(result := setup(url)):
                    asyncio.run(result)
        except (Exception, SystemExit) as error:  # the user's function may raise anything
            raise ScenarioError(f"setup: {name}(url) raised {describe_error(error, file)}") from error


class _SetupClock:
    """Starts when a run does, so that the dates in rows suit the servers' clock. Implements `environment.Clock`."""

    def __init__(self) -> None:
        self._slept_ns = 0

    def wall(self) -> int:
        return EPOCH_NS + self._slept_ns

    def monotonic(self) -> int:
        return self._slept_ns

    def pause(self, duration: int) -> None:
        self._slept_ns += duration

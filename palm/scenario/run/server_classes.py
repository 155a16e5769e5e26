"""Loads the server classes that a scenario refers to, so that simulated processes can run them."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any

from palm.scenario.actions.processes import Upgrade
from palm.scenario.scenario import Scenario
from palm.scenario.sources import CodeRef
from palm.scenario.user_code import server_of


def class_of(run: CodeRef, seed: int) -> Callable[[], object]:
    """Load the server class that a scenario refers to. Raises ScenarioError or BadRequest if the class does not
    exist.
    """
    if run.command:
        factory: Callable[[], object] = _external_programs().simulated(run.command)
        return factory
    return server_of(run, seed)


def import_external_programs(scenario: Scenario) -> None:
    """Import the modules that run servers written in other languages, if the scenario has such servers.

    Modules that start real processes must be imported before the simulator patches the standard library. If those
    modules were imported later, they would keep references to the patched functions.
    """
    runs = [server.run for server in scenario.world.servers.values()]
    runs += [step.action.to for step in scenario.script if isinstance(step.action, Upgrade)]
    if any(run.command for run in runs):
        _external_programs()


@cache
def _external_programs() -> Any:
    # Imported by name because it is in a higher layer (it starts real processes), and most scenarios do not need it.
    return import_module("palm.process.in_simulator")

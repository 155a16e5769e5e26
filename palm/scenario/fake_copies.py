"""Decides whether services whose fakes have files in common get one copy of them, or one each.

Two services are two programs, so each has its own copy. The exception is a file that a check or program names or
imports, because that must hold the records of every application. An application that plays a second service never
shares: with one table of idempotency keys, a charge at both providers would count as one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import AbstractContextManager
from pathlib import Path

from palm.scenario.expectations import Custom
from palm.scenario.model import Scenario
from palm.scenario.sources import CodeRef
from palm.sim.user_code.shared_modules import SharedModules
from palm.sim.user_code.source_names import imported_files

_NO_CONNECTION = re.compile(r"(?i)closed|pool|empty")


def loading(service: str, scenario: Scenario, shared: SharedModules) -> AbstractContextManager[None]:
    """Return the context in which to load a service's fake, in either world."""
    return shared.suspended(_own_files(service, scenario) & shared.modules.keys() if shared.modules else ())


def warnings(scenario: Scenario) -> list[str]:
    """Return a warning for each service whose records a check may look for in another service's copy."""
    found = []
    for service in _fakes(scenario):
        first = _first_with_application(service, scenario)
        if first != service and _own_files(service, scenario) & _files_of_readers(scenario):
            found.append(
                f"services {first} and {service} run separate copies of one application, and checks and programs see "
                f"only the variables of {first}; ask {service} over HTTP, or name the application as `module:name` "
                "to give both the same data"
            )
    return found


def closed_connection_hint(error: str, scenario: Scenario) -> str:
    """Return a possible cause to append to the error of a check or program, or ""."""
    if not _NO_CONNECTION.search(error):
        return ""
    shared = _files_of(_fakes(scenario).values(), scenario) & _files_of_readers(scenario)
    if not shared:
        return ""
    names = ", ".join(sorted({file.name for file in shared}))
    return (
        f"; fakes, checks and programs share the variables of {names}, so if a connection is kept there, another of "
        "them may hold it or have closed it: open a new one in each function"
    )


def _own_files(service: str, scenario: Scenario) -> set[Path]:
    """Return the files that a service's fake executes again if an earlier fake has loaded them."""
    fakes = _fakes(scenario)
    named_as_modules = [fake for fake in fakes.values() if fake.module is not None]  # these are imported only once
    own = _files_of([fakes[service]], scenario) - _files_of(named_as_modules, scenario)
    if _first_with_application(service, scenario) != service:
        return own
    return own - _files_of_readers(scenario)


def _fakes(scenario: Scenario) -> dict[str, CodeRef]:
    return {name: service.run for name, service in scenario.world.services.items() if service.run is not None}


def _first_with_application(service: str, scenario: Scenario) -> str:
    applications = {name: (fake.file.resolve(), fake.class_name) for name, fake in _fakes(scenario).items()}
    return next(name for name in applications if applications[name] == applications[service])


def _files_of_readers(scenario: Scenario) -> set[Path]:
    checks = [check.run for check in scenario.expect.finally_ if isinstance(check, Custom)]
    return _files_of([*checks, *(program.run for program in scenario.programs)], scenario)


def _files_of(references: Iterable[CodeRef], scenario: Scenario) -> set[Path]:
    files = {code.file.resolve() for code in references}
    return files | imported_files(files, near=[fake.file.resolve() for fake in _fakes(scenario).values()])

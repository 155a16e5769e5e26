"""Loads the classes and functions that a scenario names into the simulator, from their files or modules."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from traceback import extract_tb
from types import ModuleType
from typing import Any

from palm.errors import ScenarioError
from palm.scenario import fakes
from palm.scenario.model import Scenario
from palm.scenario.modules import Module, loaded_with, unloaded_files
from palm.scenario.server_files import as_script, load_class, load_fake, load_function, load_with_fakes
from palm.scenario.sources import CodeRef
from palm.sim.user_code import sandbox
from palm.sim.user_code.shared_modules import SharedModules
from palm.sim.user_code.system.import_time import ImportTimeEnvironment
from palm.sim.user_code.user_files import describe_error
from palm.wire.schemas import allow_schema_conflicts


def server_of(code: CodeRef, seed: int) -> Callable[[], object]:
    """Load a server class, and give each simulated process its own state of the class's modules."""
    if code.module is None:
        return load_class(code.file, code.class_name, seed)
    server = _import_in_sandbox(code.module, code.class_name, seed)
    sandbox.isolate_globals(sys.modules[name] for name in loaded_with([code.module]))
    return server


def function_of(code: CodeRef) -> Callable[[Any], object]:
    """Load a payload or set-up function."""
    if code.module is None:
        return load_function(code.file, code.class_name)
    return _import_in_sandbox(code.module, code.class_name, 0)


def fake_of(scenario: Scenario, service: str, code: CodeRef) -> Callable[..., object]:
    """Load a fake's web application. The run's checks and programs share its module, and the user's that it imports."""
    return fakes.load_fake(scenario, service, partial(_load_application, code))


def check_of(code: CodeRef) -> Callable[[Any], object]:
    """Load a check, which sees what the run's fakes have recorded."""
    module, function = _load_with_fakes(code)
    fakes.add_check(code, module, function)
    return function


def program_of(name: str, code: CodeRef) -> Callable[[Any], object]:
    """Load a program, which sees what the run's fakes record."""
    module, function = _load_with_fakes(code)
    fakes.add_program(name, code, module, function)
    return function


def _load_application(code: CodeRef, shared: SharedModules) -> Callable[..., object]:
    if code.module is None:
        return load_fake(code.file, code.class_name)
    application = _import_in_sandbox(code.module, code.class_name, 0)
    for name in loaded_with([code.module]):
        shared.add(sys.modules[name])
    return application


def _load_with_fakes(code: CodeRef) -> tuple[ModuleType, Callable[[Any], object]]:
    fakes.expose()
    if code.module is None:
        return load_with_fakes(code.file, code.class_name)
    function = _import_in_sandbox(code.module, code.class_name, 0)
    return sys.modules[code.module.name], function


def import_from(module: Module, name: str) -> Callable[..., object]:
    """Import a class or function, in either world. Raises ScenarioError if that fails."""
    try:
        with as_script(module.file):
            found: Callable[..., object] | None = getattr(import_module(module.name), name, None)
    except (Exception, SystemExit) as error:  # whatever a user's module raises is shown as one error
        raise ScenarioError(f"module {module.name!r} does not import: {describe_error(error)}{_hint(error)}") from error
    if not callable(found):
        raise ScenarioError(f"module {module.name!r} does not define a class, function or application named {name}")
    return found


def _hint(error: BaseException) -> str:
    """Explain the failure of a module that worked before, such as one that registers a global metric or table."""
    files = [frame.filename for frame in extract_tb(error.__traceback__) if frame.name == "<module>"]
    if not files or files[-1] not in unloaded_files:
        return ""
    return (
        "; each run imports the package again. If it can be imported only once, install it, and name no modules in the "
        "scenario, but a file in another directory that imports from them"
    )


def _import_in_sandbox(module: Module, name: str, seed: int) -> Callable[..., object]:
    loaded_before = set(sys.modules)
    with sandbox.entered(ImportTimeEnvironment(seed, module.name, refuses=False)), allow_schema_conflicts():
        found = import_from(module, name)
    for loaded in loaded_with([module]):
        if loaded not in loaded_before:
            sandbox.adopt(sys.modules[loaded])
    return found

"""Loads the classes and functions that a scenario names into the simulator, from their files or modules."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

from palm.errors import ScenarioError
from palm.scenario.modules import Module, loaded_with
from palm.scenario.sources import CodeRef
from palm.sim.user_code import sandbox
from palm.sim.user_code.server_files import as_script, load_class, load_function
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
    """Load a function or a web application."""
    if code.module is None:
        return load_function(code.file, code.class_name)
    return _import_in_sandbox(code.module, code.class_name, 0)


def import_from(module: Module, name: str) -> Callable[..., object]:
    """Import a class or function, in either world. Raises ScenarioError if that fails."""
    try:
        with as_script(module.file):
            found: Callable[..., object] | None = getattr(import_module(module.name), name, None)
    except (Exception, SystemExit) as error:  # whatever a user's module raises is shown as one error
        raise ScenarioError(f"module {module.name!r} does not import: {describe_error(error)}") from error
    if not callable(found):
        raise ScenarioError(f"module {module.name!r} does not define a class, function or application named {name}")
    return found


def _import_in_sandbox(module: Module, name: str, seed: int) -> Callable[..., object]:
    loaded_before = set(sys.modules)
    with sandbox.entered(ImportTimeEnvironment(seed, module.name, refuses=False)), allow_schema_conflicts():
        found = import_from(module, name)
    for loaded in loaded_with([module]):
        if loaded not in loaded_before:
            sandbox.adopt(sys.modules[loaded])
    return found

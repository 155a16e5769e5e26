"""Decides whether services whose fakes have files in common get one copy of them, or one each.

Two services are two programs, so each normally has its own data. But a check that reads a variable of such a file must
see the records of both, and then they share it. If in doubt they share, because a check that misses records may pass.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path, PurePath
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType, NoneType
from typing import Any

from palm.scenario.expectations import Custom
from palm.scenario.model import Scenario
from palm.scenario.sources import CodeRef
from palm.sim.user_code.shared_modules import SharedModules, file_of
from palm.sim.user_code.source_names import globals_in, imported_files, names_in, read_source
from palm.sim.user_code.user_files import is_user_file, is_users_class

_COMPUTED_ACCESS = frozenset({"globals", "vars", "getattr", "__dict__", "eval", "exec"})
_MODULE_ACCESS = frozenset({"__import__", "import_module", "importlib", "sys"})
_IMMUTABLE = (NoneType, int, float, str, bytes, PurePath, range, ModuleType)


def loading(fake: CodeRef, scenario: Scenario, shared: SharedModules) -> AbstractContextManager[None]:
    """Return the context in which to load a fake, in either world."""
    if fake.module is not None or not shared.modules:
        return nullcontext()
    common = _files_of(fake, shared) & shared.modules.keys()
    if not common or _must_share(fake, common, scenario, shared):
        return nullcontext()
    return shared.suspended(common)


def _must_share(fake: CodeRef, common: set[Path], scenario: Scenario, shared: SharedModules) -> bool:
    for service in scenario.world.services.values():
        if service.run and service.run.module and common & _files_of(service.run, shared):
            return True  # a fake that is named as a module is imported once, with all that it imports
    readers = [check.run for check in scenario.expect.finally_ if isinstance(check, Custom)]
    readers += [program.run for program in scenario.programs]
    return any(_may_use_variables(reader, fake, common, shared) for reader in readers)


def _files_of(code: CodeRef, shared: SharedModules) -> set[Path]:
    file = code.file.resolve()
    return {file, *imported_files([file], near=shared.modules)}


def _may_use_variables(reader: CodeRef, fake: CodeRef, common: set[Path], shared: SharedModules) -> bool:
    files, loaded = _files_of(reader, shared), shared.modules
    if files.isdisjoint(common):
        return False
    writers = {*files, *loaded, *_files_of(fake, shared)}
    reassigned = {name for file in writers for name in read_source(file).reassigned}
    own_files = files - loaded.keys()
    start = {reader.class_name}.union(*(read_source(file).used for file in own_files))
    namespaces = [vars(loaded[file]) for file in files & loaded.keys()]
    used = _follow_calls(start, namespaces, globals_in)
    # An attribute, as in `history.received`, can be a variable only if the code has a module in its hands.
    has_module = any(_is_users_module(value) for values in used.values() for value in values)
    if own_files or has_module or _MODULE_ACCESS & used.keys():
        used = _follow_calls(start, namespaces, names_in)
    if _COMPUTED_ACCESS & used.keys():
        return True
    return any(name in reassigned or _may_hold_data(value) for name, values in used.items() for value in values)


def _follow_calls(
    start: set[str], namespaces: list[dict[str, Any]], names_of: Callable[[CodeType], set[str]]
) -> dict[str, list[Any]]:
    """Return the values of these names, and of the names that the user's functions among the values use."""
    values: dict[str, list[Any]] = {}
    names = list(start)
    for name in names:
        values[name] = [namespace[name] for namespace in namespaces if name in namespace]
        for function in filter(_is_users_function, values[name]):
            names += names_of(function.__code__).difference(names)
    return values


def _may_hold_data(value: object) -> bool:
    if isinstance(value, tuple | frozenset):
        return any(_may_hold_data(item) or _is_users_function(item) or _is_users_module(item) for item in value)
    if isinstance(value, FunctionType):
        defaults = (value.__defaults__, *(value.__kwdefaults__ or {}).values())
        return bool(value.__closure__ or vars(value)) or (_is_users_function(value) and _may_hold_data(defaults))
    if isinstance(value, BuiltinFunctionType):
        return _may_hold_data(value.__self__)
    if isinstance(value, type):
        return value.__module__ not in sys.modules or is_users_class(value)  # a fake's neighbours get unloaded
    return not isinstance(value, _IMMUTABLE)


def _is_users_module(value: object) -> bool:
    if not isinstance(value, ModuleType):
        return False
    return is_user_file(file) if (file := file_of(value)) else "__path__" in vars(value)


def _is_users_function(value: object) -> bool:
    return isinstance(value, FunctionType) and is_user_file(value.__code__.co_filename)

"""Finds the modules that a scenario names, as in `shop.server:Shop`, and imports them again for each run.

Unlike a file, a module is imported under its own name, as `palm run` imports it. The rest of its package therefore
sees the same classes and variables.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from palm.sim.user_code.user_files import is_user_file

_LIBRARIES_WITH_REGISTRY = ("prometheus_client", "sqlmodel")
"""These refuse a second metric or table of one name, so each copy of the user's package gets its own copy of them."""

unloaded_files: set[str] = set()
"""The files of the modules that this process has imported successfully, and then unloaded."""
_library_modules: set[str] = set()
"""The modules that are not the user's. Looking at all of them in each run would take a fifth of its time."""


class Module(NamedTuple):
    """A module's dotted name, its source file, and the entry of `sys.path` from which it can be imported."""

    name: str
    file: Path
    root: Path


def find_module(name: str, scenario: str) -> Module | None:
    """Find a module without importing it or its packages. Returns None if it has no source file."""
    parts = name.split(".")
    for root in _roots(parts[0], scenario):
        path = root.joinpath(*parts)
        for file in (path / "__init__.py", path.with_suffix(".py")):
            if os.path.isfile(file):
                return Module(name, file, root)
    return None


def _roots(package: str, scenario: str) -> Iterator[Path]:
    for folder in (*Path(os.path.abspath(scenario)).parents, Path.cwd()):
        yield from (folder, folder / "src")
    yield from (Path(entry).absolute() for entry in sys.path)
    for finder in sys.meta_path:  # an editable installation may have a finder instead of an entry in `sys.path`
        spec = finder.find_spec(package, None) if hasattr(finder, "find_spec") else None  # that of an old six lacks it
        if spec is None:
            continue
        for location in spec.submodule_search_locations or filter(None, [spec.origin]):
            yield Path(location).parent


@contextmanager
def importable(modules: Collection[Module]) -> Iterator[None]:
    """Let the `with` block import new copies of the modules, which read its environment variables."""
    displaced = unload(modules)
    roots = add_to_path(modules)
    try:
        yield
    finally:
        unload(modules)
        sys.modules.update(displaced)
        for root in roots:
            with suppress(ValueError):  # user code has changed the path
                sys.path.remove(root)


def add_to_path(modules: Collection[Module]) -> list[str]:
    """Put the folders of the user's modules first in `sys.path`, and return them."""
    roots = list(dict.fromkeys(str(module.root) for module in modules if is_user_file(str(module.file))))
    if roots:
        sys.path[:0] = roots
        importlib.invalidate_caches()
    return roots


def unload(modules: Collection[Module]) -> dict[str, ModuleType]:
    """Remove the modules that `loaded_with` selects and their registries from `sys.modules`, and return them."""
    if not modules:
        return {}
    libraries = _modules_in(_LIBRARIES_WITH_REGISTRY)
    unloaded = {name: sys.modules.pop(name) for name in dict.fromkeys([*loaded_with(modules), *libraries])}
    unloaded_files.update(map(_file_of, unloaded.values()))
    return unloaded


def loaded_with(modules: Collection[Module]) -> list[str]:
    """Return the names of the loaded modules in these modules' packages, and in the user's packages next to them."""
    packages = {_package_of(module.name) for module in modules}
    roots = {module.root for module in modules}
    for name in sys.modules.keys() - _library_modules:
        file = _file_of(sys.modules[name])
        if file and not is_user_file(file):
            _library_modules.add(name)
        elif any(file.startswith(f"{root}{os.sep}{_package_of(name)}") for root in roots):
            packages.add(_package_of(name))
    return _modules_in(packages.difference(("palm", "__main__"), sys.stdlib_module_names))


def _modules_in(packages: Collection[str]) -> list[str]:
    prefixes = tuple(packages)
    return [name for name in sys.modules if name.startswith(prefixes) and _package_of(name) in packages]


def _file_of(module: ModuleType) -> str:
    return getattr(module, "__dict__", {}).get("__file__") or ""  # a lazy module would import on `getattr`


def _package_of(name: str) -> str:
    return name.partition(".")[0]

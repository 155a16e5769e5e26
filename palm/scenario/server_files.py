"""Loads server classes, applications and custom checks from the Python files that a scenario refers to."""

from __future__ import annotations

import importlib.util
import re
import sys
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from hashlib import blake2b
from itertools import filterfalse
from pathlib import Path
from types import ModuleType
from typing import Any, Callable, Iterable, Iterator

from palm.errors import HarnessError, ScenarioError
from palm.runtime.user_code.loading.packages import name_in_package
from palm.runtime.user_code.loading.script import intercept_run_server
from palm.scenario import fakes
from palm.sim.services.service import directory_of
from palm.sim.user_code import sandbox
from palm.sim.user_code.patching.patches import patched
from palm.sim.user_code.processes.error_classes import SCRIPT_PREFIX, record_load, recording_definitions
from palm.sim.user_code.system.import_time import ImportTimeEnvironment
from palm.sim.user_code.user_files import describe_error, is_user_file
from palm.wire.schemas import allow_schema_conflicts

importlib.import_module("palm.public")
"""Import `palm.public` now, before the sandbox patches the standard library. If a server file were the first to import
`palm.public`, then `palm.public` would keep references to the patched functions.
"""


def load_class(path: Path, class_name: str, seed: int) -> Callable[[], object]:
    """Import a server file without running its `__main__` block, and return the class with the given name.

    Raises:
        ScenarioError: The file cannot be imported.
    """
    with fakes.hidden():
        module = _load(path, seed)
        sandbox.isolate_globals([module, *_loaded_siblings.values()])
    return _entry_point(module, path, class_name, _loaded_siblings.values())


def load_function(path: Path, name: str) -> Callable[[Any], object]:
    """Import a new copy of a Python file, and return the function with the given name."""
    with fakes.hidden():
        return callable_in(_load(path, 0), path, name)


def load_fake(path: Path, name: str) -> Callable[..., object]:
    """Return a file's web application, and share the file and the neighbours that it imports."""
    module = fakes.module_of(path)
    if module is None:
        module = _load(path, 0, before_running=fakes.add_file)
        for sibling in _loaded_siblings.values():
            fakes.add_file(sibling)
        # A module that a function imports later may refer to this run's fake, or hold its state.
        sandbox.at_end(partial(_unload_modules, [], path.parent, sys.modules.keys() - _loaded_siblings.keys()))
    return callable_in(module, path, name)


def load_with_fakes(path: Path, name: str) -> tuple[ModuleType, Callable[[Any], object]]:
    """Return a file's module and function. It reuses the modules of the run's fakes, and executes other files again."""
    if (shared := fakes.module_of(path)) is not None:
        return shared, _entry_point(shared, path, name, ())
    module = _load(path, 0)
    return module, _entry_point(module, path, name, _loaded_siblings.values())


def _entry_point(module: ModuleType, path: Path, name: str, siblings: Iterable[ModuleType]) -> Callable[..., object]:
    found = callable_in(module, path, name)
    record_load(found, [module, *siblings])
    return found


def callable_in(module: ModuleType, path: Path, name: str) -> Callable[..., object]:
    found: Callable[..., object] | None = getattr(module, name, None)
    if not callable(found):
        raise HarnessError(f"{path} does not define a class, function or application named {name}")
    return found


def services_reachable(seed: int) -> AbstractContextManager[None]:
    """Let the code in the `with` block reach any simulated HTTP and Redis services with ordinary client libraries."""
    if directory_of(None) is None:
        return nullcontext()
    return sandbox.entered(ImportTimeEnvironment(seed, "check", refuses=True))


def _load(path: Path, seed: int, before_running: Callable[[ModuleType], None] = lambda module: None) -> ModuleType:
    module_name = SCRIPT_PREFIX + re.sub(r"\W", "_", path.stem)  # with a dot, pickle would look for a package
    try:
        source = path.read_bytes()
    except OSError as error:
        raise ScenarioError(f"{path} cannot be read: {error.strerror}") from error
    root, in_package = name_in_package(str(path), source)
    package, dot, _ = in_package.rpartition(".")
    # Each version of a file gets its own module name, by which the annotations of its classes are resolved.
    digest = blake2b(source, digest_size=4).hexdigest()
    spec = importlib.util.spec_from_file_location(f"{package}{dot}{module_name}_{digest}", path)
    assert spec is not None and spec.loader is not None, "the loader has found the file"
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    before_running(module)
    try:
        with (
            sandbox.entered(ImportTimeEnvironment(seed, module_name, refuses=False)),
            _importable_siblings(path.parent, root, package),
            allow_schema_conflicts(),
            as_script(path),
            recording_definitions(module),
        ):
            spec.loader.exec_module(module)
    except (Exception, SystemExit) as error:  # whatever a user's file raises is shown as one error
        raise ScenarioError(f"{path} does not load: {describe_error(error, path)}") from error
    sandbox.adopt(module)
    fakes.add_copies([module, *_loaded_siblings.values()])
    return module


@contextmanager
def as_script(path: Path) -> Iterator[None]:
    """Set `sys.argv` as for `python server.py run`, and make `run_server` do nothing."""
    with patched(sys, "argv", [str(path), "run"]), intercept_run_server(lambda server, name, functions: None):
        yield


_loaded_siblings: dict[str, ModuleType] = {}
"""The modules that the most recently loaded server file imported from the directory that contains the file. The keys
are module names.
"""


@contextmanager
def _importable_siblings(folder: Path, root: str, package: str) -> Iterator[None]:
    """Let a server's source file import neighbouring modules, as it can in production. The modules may be in the file's
    own directory, or in the file's package under the directory `root`.

    The neighbouring modules are imported again for each simulation, and are not confused with modules of the same name
    in other directories.
    """
    for name, module in _loaded_siblings.items():
        if sys.modules.get(name) is module:
            del sys.modules[name]
    _loaded_siblings.clear()
    search_path = [str(folder)]
    others = {path.stem: sys.modules.get(path.stem) for path in folder.glob("*.py") if path.stem != "palm"}
    if root:
        top = package.partition(".")[0]
        folder = Path(root, top)
        search_path = [root, *(entry for entry in search_path if entry not in sys.path)]
        others |= {name: module for name, module in sys.modules.items() if name.partition(".")[0] == top}
    displaced = {name: module for name, module in others.items() if module is not None and not _is_in(folder, module)}
    for name in displaced.keys() - sys.stdlib_module_names:
        del sys.modules[name]
    loaded_before = set(sys.modules)
    sys.path.insert(0, search_path[0])
    sys.path += search_path[1:]  # last, because a package may contain a module such as `types`
    try:
        yield
    finally:
        for entry in search_path:
            sys.path.remove(entry)
        for name in _loaded_since(loaded_before):
            module = sys.modules[name]
            if _is_in(folder, module):
                _loaded_siblings[name] = module
                sandbox.adopt(module)
        sys.modules.update(displaced)
        if added_paths := [entry for entry in search_path if entry not in sys.path]:
            # Functions may import from there later. It goes last, so that it does not shadow other modules.
            sys.path += added_paths
            sandbox.at_end(partial(_unload_modules, added_paths, folder, set(sys.modules)))


def _unload_modules(added_paths: list[str], folder: Path, loaded_before: set[str]) -> None:
    """Unload the modules that were imported from the server file's directory, so that the next run imports them
    again.
    """
    for entry in added_paths:
        sys.path.remove(entry)
    for name in _loaded_since(loaded_before):
        if _is_in(folder, sys.modules[name]):
            del sys.modules[name]


def _loaded_since(loaded_before: set[str]) -> list[str]:
    """Return the names of the other modules that are loaded now, in the order of their import."""
    return list(filterfalse(loaded_before.__contains__, sys.modules))


def _is_in(folder: Path, module: ModuleType) -> bool:
    """Return whether a module is the user's own and is inside `folder`.

    Packages in a virtual environment inside the folder do not count as the user's own.
    """
    file = getattr(module, "__file__", None) or ""
    return is_user_file(file) and Path(file).parent.is_relative_to(folder)

"""Serves a real run's fakes, and later runs its checks, in one isolated process."""

from __future__ import annotations

import importlib.util
import sys
import threading
from collections.abc import Callable, Mapping
from functools import cache
from itertools import count
from pathlib import Path
from types import ModuleType

from palm.errors import HarnessError, ScenarioError
from palm.runtime.user_code.loading.packages import name_in_package
from palm.scenario.checks.evaluate import evaluate_checks
from palm.scenario.checks.verdict import CheckResult
from palm.scenario.scenario import Scenario
from palm.scenario.server_files import as_script, callable_in
from palm.scenario.sharing.guard import SharingGuard
from palm.scenario.sharing.uses import User
from palm.scenario.sources import CodeRef
from palm.scenario.user_code import import_from
from palm.sim.history import History
from palm.sim.services.applications import Mount
from palm.sim.services.service import LOOPBACK
from palm.sim.user_code.shared_modules import SharedModules, file_of
from palm.sim.user_code.user_files import describe_error, is_user_file
from palm.testbed.services.shared_sqlite import share_connections_between_threads

_shared = cache(SharedModules)
_numbers = count()
_guard: SharingGuard
_checks: list[User] = []
_FAKES = User("service", "")


def serve_fakes(scenario: Scenario, ports: Mapping[str, int]) -> None:
    """Load the applications of the HTTP services, and serve each at the port for its name."""
    from palm.testbed.services.http import serve_in_background

    global _guard
    share_connections_between_threads()
    _guard = SharingGuard(scenario, _shared(), _running_user, is_simulated=False)
    applications, from_files = {}, []
    for name, service in scenario.world.services.items():
        if service.run is None:
            continue
        _share_loaded_modules()
        known = len(_shared().modules)
        try:
            _, application = _load(service.run, _shared().add)
        except (HarnessError, ScenarioError) as error:
            raise ScenarioError(f"{scenario.file}:{service.line}: world.services.{name}: {error}") from error
        _share_loaded_modules()
        if service.run.module is None:
            from_files += list(_shared().modules.values())[known:]
        applications[Mount("http", LOOPBACK, ports[name], service.path)] = _guard.add_fake(name, application)
    _guard.start(from_files)
    _guard.switch_to(_FAKES)
    serve_in_background(applications)


def check_with_fakes(scenario: Scenario, history: History) -> list[CheckResult]:
    _share_loaded_modules()
    try:
        results = evaluate_checks(scenario, history, _load_check)
    except HarnessError:
        _guard.raise_if_shared()
        raise
    _guard.raise_if_shared()
    return results


def _load_check(code: CodeRef) -> Callable[..., object]:
    _shared().replace_copies(_shared().modules)
    _checks.append(User("check", code.class_name, len(_checks)))
    _guard.switch_to(_checks[-1])
    module, function = _load(code)
    _guard.add_reader(_checks[-1], code, module, function)
    return function


def _running_user() -> User:
    return _checks[-1] if _checks and threading.current_thread() is threading.main_thread() else _FAKES


def _share_loaded_modules() -> None:
    for module in list(sys.modules.values()):
        if _is_users(module):
            _shared().add(module)


def _load(
    code: CodeRef, before_running: Callable[[ModuleType], None] = lambda module: None
) -> tuple[ModuleType, Callable[..., object]]:
    if code.module is not None:
        function = import_from(code.module, code.class_name)
        return sys.modules[code.module.name], function
    module = _shared().find(code.file) or _execute(code.file, before_running)
    return module, callable_in(module, code.file, code.class_name)


def _execute(path: Path, before_running: Callable[[ModuleType], None]) -> ModuleType:
    root, in_package = name_in_package(str(path), path.read_bytes())
    package, dot, _ = in_package.rpartition(".")
    sys.path.insert(0, root or str(path.parent))
    sys.path.append(str(path.parent))
    for sibling in path.parent.glob("*.py"):
        if _is_users(sys.modules.get(sibling.stem)):
            del sys.modules[sibling.stem]  # it may be another folder's; if not, an import finds it again by its file
    spec = importlib.util.spec_from_file_location(f"{package}{dot}palm_scenario_{next(_numbers)}", path)
    assert spec is not None and spec.loader is not None, "the loader has found the file"
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    before_running(module)
    try:
        with as_script(path):
            spec.loader.exec_module(module)
    except (Exception, SystemExit) as error:  # whatever a user's file raises is shown as one error
        raise ScenarioError(f"{path} does not load: {describe_error(error, path)}") from error
    return module


def _is_users(module: ModuleType | None) -> bool:
    file = file_of(module)
    return bool(file) and is_user_file(file)

"""Decides which code of a simulated scenario shares the modules of its fake services, and which gets its own copies.

Fakes, checks and programs share them. Servers and payload functions do not, since they could not on real processes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import ModuleType

from palm.scenario.expectations import Custom
from palm.scenario.model import Scenario
from palm.scenario.sharing.guard import SharingGuard
from palm.scenario.sharing.imports import Import
from palm.scenario.sharing.late_imports import LateImports
from palm.scenario.sharing.uses import User
from palm.scenario.sources import CodeRef
from palm.sim.host import Host
from palm.sim.libraries.sqlalchemy.engines import engine_class, with_own_pool
from palm.sim.services.applications import Application
from palm.sim.user_code import sandbox
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.patches import Patches, patched
from palm.sim.user_code.shared_modules import SharedModules


class _Fakes:
    """The modules of one run's fakes, and the users of these modules. Implements `sandbox.SwitchedState`."""

    def __init__(self, scenario: Scenario) -> None:
        self.shared = SharedModules(_wants_own_copy)
        self.guard = SharingGuard(scenario, self.shared, self.running_user, is_simulated=True)
        has_checks = any(isinstance(check, Custom) for check in scenario.expect.finally_)
        has_readers = has_checks or bool(scenario.programs)
        self.late = LateImports(self.shared, self.guard.imports, self.guard.watch, has_readers=has_readers)
        self.is_exposed = False
        self.from_files: list[ModuleType] = []
        """The modules of the fakes that the scenario names as files. No server uses these."""
        self.users: dict[object, User] = {}
        self.check: User | None = None

    def running_user(self) -> User | None:
        return self._user_of(current_process())

    def before_import(self, importer_file: str) -> None:
        if not self.is_exposed and not _wants_own_copy() and self.shared.find(importer_file) is not None:
            expose()

    def on_import(self, done: Import) -> None:
        if not _wants_own_copy():
            self.late.on_import(done)

    def fork(self, process: object) -> None:
        """Do nothing, because servers have their own copies of the modules."""

    def switch_to(self, process: object) -> None:
        """Give the code that runs next its own view of the fakes' modules."""
        if process is None:
            return
        wants_own = _state.is_loading_copies or (isinstance(process, Host) and process.state.is_server)
        self.shared.switch_copies(wants_own=wants_own)
        if not wants_own:
            self.guard.switch_to(self._user_of(process))

    def _user_of(self, process: object) -> User | None:
        if _state.is_loading_copies:
            return None
        if not isinstance(process, Host):
            return self.check
        if process not in self.users and not process.state.is_server:
            self.users[process] = User("service", process.name)
        return self.users.get(process)


@dataclass
class _State:
    fakes: _Fakes | None = None
    is_loading_copies: bool = False


_state = _State()


def load_fake(scenario: Scenario, service: str, load: Callable[[SharedModules], Application]) -> Application:
    """Return the application that `load` returns. Its modules are shared until the sandbox is uninstalled."""
    if _state.fakes is None:
        _state.fakes = _Fakes(scenario)
        sandbox.at_end(_state.fakes.shared.close)
        sandbox.at_end(_state.fakes.guard.close)
        sandbox.at_end(partial(setattr, _state, "fakes", None))
    shared = _state.fakes.shared
    shared.replace_copies(shared.modules)
    return _state.fakes.guard.add_fake(service, load(shared))


def add_file(module: ModuleType) -> None:
    """Share a fake's file, or a neighbour that it has imported."""
    assert _state.fakes is not None, "a fake is being loaded"
    _state.fakes.shared.add(module)
    _state.fakes.from_files.append(module)


def add_copies(modules: Iterable[ModuleType]) -> None:
    """Record the modules that have been executed for a file that the scenario names."""
    if _state.fakes is not None:
        _state.fakes.late.add_copies(modules)


def module_of(path: Path) -> ModuleType | None:
    """Return the fakes' module of a file, if they have loaded it."""
    return None if _state.fakes is None else _state.fakes.shared.find(path)


def expose() -> None:
    """Make later imports get the fakes' modules, even if a server has imported the same files."""
    if _state.fakes is not None:
        _state.fakes.shared.replace_copies(_state.fakes.shared.modules)
        _state.fakes.is_exposed = True


@contextmanager
def hidden() -> Iterator[None]:
    """Let the `with` block import its own copies of the fakes' files."""
    with patched(_state, "is_loading_copies", True):
        yield
    if _state.fakes is not None:
        _state.fakes.shared.replace_copies(_state.fakes.late.files)
        if _state.fakes.is_exposed:  # a running program may import a fake later
            expose()


def finish_loading() -> None:
    """Prepare the fakes' modules for the run, once the fakes and the servers have been loaded."""
    if (fakes := _state.fakes) is not None:
        fakes.guard.start(fakes.from_files)
        fakes.guard.imports.before_import = fakes.before_import
        fakes.guard.imports.listeners.append(fakes.on_import)
        sandbox.at_end(sandbox.add_application(fakes))


def add_program(name: str, code: CodeRef, module: ModuleType, function: object) -> None:
    if (fakes := _state.fakes) is not None:
        fakes.guard.add_reader(User("program", name), code, module, function)
        fakes.late.add_program(name, module)


def on_program_start(name: str, earlier_starts: int, process: Host) -> None:
    if _state.fakes is not None:
        _state.fakes.users[process] = User("program", name, earlier_starts)


def add_check(code: CodeRef, module: ModuleType, function: object) -> None:
    """Record the check that runs next."""
    if (fakes := _state.fakes) is not None:
        fakes.check = User("check", code.class_name, 0 if fakes.check is None else fakes.check.serial + 1)
        fakes.guard.switch_to(fakes.check)
        fakes.guard.add_reader(fakes.check, code, module, function)
        fakes.late.add_check(code.class_name, module)


def raise_if_shared(failure: str = "") -> None:
    """Raise ScenarioError if the verdict may depend on sharing. `failure` describes a crashed check or program."""
    if (fakes := _state.fakes) is not None:
        fakes.guard.refuse(fakes.late.problem)
        fakes.guard.raise_if_shared(failure)


def separate_pools() -> None:
    """Keep a program's connections, which close when it exits, out of the engines in the fakes' modules."""
    if _state.fakes is not None:
        patches = Patches()
        patches.wrap(engine_class(), "raw_connection", partial(with_own_pool, _fake_or_program))
        sandbox.at_end(patches.restore)


def _fake_or_program() -> object:
    process = current_process()
    return None if process is None or process.state.is_server else process


def _wants_own_copy() -> bool:
    process = current_process()
    return _state.is_loading_copies or (process is not None and process.state.is_server)

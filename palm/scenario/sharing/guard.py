"""Observes the fakes, checks and programs of one run, in either world, and decides whether to refuse the run."""

from __future__ import annotations

from _thread import RLock
from collections.abc import Callable, Collection
from contextvars import ContextVar
from types import ModuleType
from typing import Any

from palm.errors import ScenarioError
from palm.scenario.model import Scenario
from palm.scenario.sharing.connections import KeptConnections
from palm.scenario.sharing.imports import Import, ImportLog, users_modules
from palm.scenario.sharing.uses import User, VariableWatch
from palm.scenario.sharing.variables import CommonVariables
from palm.scenario.sources import CodeRef
from palm.sim.services.applications import Application, is_asgi
from palm.sim.user_code import direct_writes
from palm.sim.user_code.shared_modules import SharedModules, file_of

_service: ContextVar[User | None] = ContextVar("service", default=None)
"""The service whose request is being handled. One process can serve several."""


class SharingGuard:
    """Add the fakes, call `start`, and report each change of the running user. `find_user` returns that user.

    In the simulator, a connection also belongs to the process that opens it. On real processes, fakes and checks run in
    the same process, so only closing a connection matters.
    """

    def __init__(
        self, scenario: Scenario, shared: SharedModules, find_user: Callable[[], User | None], *, is_simulated: bool
    ) -> None:
        self.imports = ImportLog()
        self.watch = VariableWatch()
        self._scenario = scenario
        self._shared = shared
        self._find_user = find_user
        self._is_simulated = is_simulated
        self._fakes = {name: block.run for name, block in scenario.world.services.items() if block.run is not None}
        self._from_files = {name: code for name, code in self._fakes.items() if code.module is None}
        self._applications: dict[str, Application] = {}
        self._loaded: dict[str, list[ModuleType]] = {}
        self._importers: dict[ModuleType, list[str]] = {}
        """The modules that only the fakes that are named as files import, each with the names of those services."""
        self._variables: CommonVariables | None = CommonVariables(self._from_files, self.watch, self._running_users)
        self._connections: KeptConnections | None = None
        self._earlier_writes = direct_writes.on_import.copy()
        self._last_user: User | None = None
        self._lock = RLock()  # real requests are handled in threads
        if len(self._from_files) > 1:
            self.imports.listeners.append(self._on_import_by_fake)

    def add_fake(self, service: str, application: Application) -> Application:
        """Record a fake that has just been loaded, and return the application to serve for it."""
        assert self._variables is not None, "the run has not started"
        self._applications[service] = application
        self._loaded[service] = self._modules_of(self._fakes[service], self._shared.find(self._fakes[service].file))
        if len(self._from_files) < 2:
            return application
        if service in self._from_files:
            self._variables.on_fake_loaded(service)
        return self._identified(User("service", service), application)

    def start(self, from_files: Collection[ModuleType]) -> None:
        """Begin to watch those of the fakes' modules that were executed for a fake that is named as a file."""
        assert self._variables is not None, "the run has not started"
        if self._on_import_by_fake in self.imports.listeners:
            self.imports.listeners.remove(self._on_import_by_fake)
        for module in from_files:
            services = [name for name, modules in self._loaded.items() if module in modules]
            if all(name in self._from_files for name in services):
                self._importers[module] = services
        self._refuse_writes_on_import()
        has_common_module = any(len(services) > 1 for services in self._importers.values())
        if has_common_module or (self._importers and len(self._scenario.programs) > 1):
            self._variables.watch(module for modules in self._loaded.values() for module in modules)
            self._variables.graph.take_changes(keeps_watching=True)
            for service, application in self._applications.items():
                self._variables.add_entry_point(User("service", service), application)
        else:
            self._variables = None
        if from_files:
            self._connections = KeptConnections(from_files, self.watch, self._find_user)
            self.imports.listeners.append(self._on_import_by_reader)

    def add_reader(self, user: User, code: CodeRef, module: ModuleType, function: object) -> None:
        """Record a check or program that has just been loaded from `module`."""
        with self._lock:
            self._watch_modules(self._modules_of(code, module))
            if self._variables is not None:
                self._variables.add_entry_point(user._replace(serial=0), function)
            if self._connections is not None:
                self._connections.add_entry_point(user, function)

    def switch_to(self, user: User | None) -> None:
        """Attribute the changes since the last call to the user that has run since then."""
        if user == (last := self._last_user):
            return
        with self._lock:
            self._last_user = user
            if last is not None and self._variables is not None:
                self._variables.note_changes(self._candidates(last, None))
            if last is not None and self._connections is not None:
                if self._is_simulated:
                    self._connections.note_opened(last)
                self._connections.note_closed(last)

    def raise_if_shared(self, failure: str = "") -> None:
        """Raise ScenarioError if the verdict may depend on sharing. `failure` describes a crashed check or program."""
        self.switch_to(None)
        with self._lock:
            problem = "" if self._connections is None else self._connections.find_problem(failure)
            if not problem and self._variables is not None:
                problem = self._variables.find_problem(self._importers)
        self.refuse(problem)

    def refuse(self, problem: str) -> None:
        """Raise ScenarioError, unless `problem` is empty."""
        if problem:
            raise ScenarioError(f"{self._scenario.file or self._scenario.name}: world.services: {problem}")

    def close(self) -> None:
        self.watch.close()
        self.imports.close()

    def _refuse_writes_on_import(self) -> None:
        """Refuse a write that separate programs would each make. Only the simulator observes writes."""
        writers = direct_writes.on_import - self._earlier_writes
        for module, services in self._importers.items():
            if len(services) > 1 and (file := file_of(module)) in writers:
                self.refuse(
                    f"services {services[0]} and {services[1]} both run {file}, which changes rows, keys or files "
                    "while it is imported. A fake's module is imported once, so that happens once for both. If that "
                    "is intended, name both applications as `module:name` instead of `file.py:name`; otherwise give "
                    "each its own file"
                )

    def _modules_of(self, code: CodeRef, module: ModuleType | None) -> list[ModuleType]:
        if code.module is not None:
            return self.imports.with_imports(users_modules(code.module.name))
        return self.imports.with_imports(filter(None, [module]))

    def _on_import_by_fake(self, done: Import) -> None:
        """Remember a module's contents before its importer can change them."""
        if self._variables is not None:
            self._variables.graph.add(filter(_has_been_executed, done.modules))

    def _on_import_by_reader(self, done: Import) -> None:
        if self._find_user() is not None:
            with self._lock:
                self._watch_modules(list(filter(_has_been_executed, self.imports.with_imports(done.modules))))

    def _watch_modules(self, modules: list[ModuleType]) -> None:
        if self._variables is not None:
            self._variables.watch(modules)
        if self._connections is not None:
            self._connections.add_modules(modules)

    def _running_users(self) -> list[User]:
        user = self._find_user()
        return [] if user is None else self._candidates(user, _service.get())

    def _candidates(self, user: User, service: User | None) -> list[User]:
        if user.kind != "service":
            return [user._replace(serial=0)]
        # A thread that a fake has started does not know its service.
        return [service] if service else [User("service", name) for name in self._fakes]

    def _identified(self, service: User, application: Application) -> Application:
        def begin() -> None:
            _service.set(service)
            if self._variables is not None:
                with self._lock:
                    self._variables.note_changes(self._candidates(service, None))

        def wsgi(environ: Any, start_response: Any) -> Any:
            begin()
            return application(environ, start_response)

        async def asgi(scope: Any, receive: Any, send: Any) -> None:
            begin()
            await application(scope, receive, send)

        return asgi if is_asgi(application) else wsgi


def _has_been_executed(module: ModuleType) -> bool:
    """False for the unfinished module that a circular import returns."""
    return not getattr(module.__spec__, "_initializing", False)

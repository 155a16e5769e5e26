"""Gives each web process its own state of the application object, such as `app.state` and `app.config`.

A framework's description of a few hundred routes has tens of thousands of mutable parts, which would make every switch
between processes slow. They do not change while the application runs, so they stay shared. The search passes through
them, to find the user's own middleware, views and closures.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from functools import lru_cache, partial
from itertools import compress, count
from operator import is_not
from types import FunctionType
from typing import Any

from palm.sim.libraries.sqlalchemy.engines import engine_class
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.references import related_modules
from palm.sim.user_code.processes.forking import (
    ProcessCache,
    caches_among,
    is_application,
    is_application_class,
    is_cache,
)
from palm.sim.user_code.processes.mutable_parts import (
    Contents,
    Part,
    is_opaque_class,
    library_globals,
    merged,
    parts_of,
)
from palm.sim.user_code.processes.process_globals import ProcessGlobals
from palm.sim.user_code.user_files import has_users_class, is_user_file, is_users_class, package_of

_FRAMEWORKS = frozenset({"django", "fastapi", "flask", "jinja2", "starlette", "werkzeug"})
_SCHEMA_PACKAGES = frozenset({"pydantic", "pydantic_core", "sqlalchemy"})
"""Packages whose objects are large, and do not lead to an application's own state."""


class ApplicationState(ProcessGlobals):
    """The state of one simulation's applications in each web process. `modules` has that of the user's modules."""

    def __init__(self, modules: ProcessGlobals) -> None:
        super().__init__(serves_web=modules.serves_web)
        self._modules = modules
        self._apps: dict[int, object] = {}
        self._frameworks = set(_FRAMEWORKS)
        self._passed: dict[int, object] = {}
        self._unsearched: list[object] = []
        """The framework's objects that a search has met."""
        self._shared_caches: list[Any] = []
        self._inherited: dict[tuple[ProcessGlobals, object], list[Contents]] = {}
        """The test's contents of the modules and of the applications that each web process has last received."""

    def add(self, app: object, shared: Iterable[Any]) -> None:
        """Separate an application, except for the objects in `shared`, unless that has been done.

        Without `explore`, processes share the user's modules, so only `app.state` is separated.
        """
        if id(app) in self._apps:
            return
        self._apps[id(app)] = app
        self._frameworks |= _packages_of(app)
        with self._modules.outside_processes(), self.outside_processes():
            self._seen |= self._modules._seen
            self._shared |= self._modules._shared
            self._share(list(shared))
            if self.serves_web:
                self._separate_everything(app)
            else:
                self._separate_state_attribute(app)
        self._shared_caches = [cache for cache in caches_among(self._seen.values()) if id(cache) in self._shared]

    def add_server(self, server: object) -> None:
        """Separate the attributes of a PALM server that an application calls directly. Searches skip such objects."""
        with self._modules.outside_processes(), self.outside_processes():
            self._add_parts(self._search([_attributes(server)]))

    def fork(self, process: object) -> None:
        super().fork(process)
        running = current_process()
        if running is None or not running.state.is_web:
            return
        for state in (self._modules, self):
            if process in state._saved:
                self._inherited[state, process] = list(state._saved[None])
        running.at_end(partial(self._forget, process))
        if running.state.caches is not None:
            running.state.caches.update({cache: cache for cache in self._shared_caches})

    def pass_on_changes(self) -> None:
        """Apply the test's changes to the web processes, such as an override or a patch made since their start."""
        if self.is_test_idle:
            return
        with self._modules.outside_processes(), self.outside_processes():
            latest = {state: state._save() for state in (self._modules, self)}
            for (state, process), inherited in self._inherited.items():
                own, current = state._saved[process], latest[state]
                for index in compress(count(), map(is_not, inherited, current)):
                    own[index] = merged(state.parts[index], own[index], inherited[index], current[index])
                inherited[:] = current[: len(own)]

    def _forget(self, process: object) -> None:
        """Pass no more changes to a process that has ended, or each restart would make the requests slower."""
        for state in (self._modules, self):
            self._inherited.pop((state, process), None)

    def _separate_everything(self, app: object) -> None:
        self._unsearched = [app]
        # The application's factory may have stored new objects, as in `global cache; cache = {}` or an `init_app`.
        shared, private = self._modules.new_values()
        self._share(shared)
        self._add_parts(self._search(private))
        while self._unsearched:
            level, self._unsearched = self._unsearched, []
            for value in self._pass_through(level):
                if self._is_application(value):
                    self._separate_application(value)
                else:
                    self._add_parts(self._search([value]))

    def _separate_state_attribute(self, app: object) -> None:
        # The value of a global variable stays shared, even if the state refers to it.
        self._seen.update((id(value), value) for module in related_modules(()) for value in vars(module).values())
        for value in self._pass_through([app]):
            if is_application(value) and "state" in _attributes(value):
                self._add_parts(self._search([_attributes(_attributes(value)["state"])]))

    def _separate_application(self, app: object) -> None:
        """Separate an application's attributes. Routers and routes are applications too, but have no state."""
        attributes = _attributes(app)
        if type(app) is FunctionType:
            self._add_parts(self._search(parts_of(app)[1] if _is_users_function(app) else []))
        elif id(app) in self._apps or has_users_class(app) or "state" in attributes or "config" in attributes:
            if isinstance(overrides := attributes.get("dependency_overrides"), dict):
                # The overrides are the test's code, so the fakes that they refer to stay shared.
                self._share(list(overrides.values()))
            self._add_parts(self._search([attributes]))
            for value in (attributes.get("state"), attributes.get("config")):
                if self._is_frameworks(value) and id(value) not in self._seen:
                    self._seen[id(value)] = value
                    own_parts, referents = parts_of(value)
                    self._add_parts(own_parts + self._search(referents))

    def _add_parts(self, parts: list[Part]) -> None:
        self.parts += parts
        self._saved[None] += [part.read() for part in parts]

    def _is_skipped(self, value: object) -> bool:
        # A web process gets its own pool when it connects. A copy of the engine would also copy a database in memory.
        if type(value) is engine_class():
            return True
        if self._is_application(value) or self._is_frameworks(value):
            self._unsearched.append(value)
            return True
        return False

    def _is_application(self, value: object) -> bool:
        return id(value) in self._apps or is_application(value)

    def _is_frameworks(self, value: object) -> bool:
        return package_of(type(value)) in self._frameworks

    def _pass_through(self, level: list[Any]) -> Iterator[Any]:
        """Yield the applications and the user's objects that `level` leads to, and look only inside the former.

        This runs for every simulation, so it works on whole levels of the object graph, which is several times as fast.
        """
        in_libraries = library_globals()
        while level:
            holders: list[Any] = []
            for value in level:
                kind: type = type(value)
                role = _role_of(kind)
                if role is _Role.IRRELEVANT or (kind in (list, dict, set) and not value):
                    continue
                key = id(value)  # each call runs the audit hooks
                if key in self._passed:
                    continue
                self._passed[key] = value
                if key in self._apps or (role is not _Role.HOLDER and is_application(value)):
                    yield value
                    holders += (value.__closure__ or ()) if role is _Role.FUNCTION else [value]
                elif key in in_libraries or key in self._shared:
                    continue
                elif role is _Role.HOLDER:
                    holders.append(value)
                elif role is _Role.USERS or _is_users_function(value):
                    yield value
                else:
                    holders += value.__closure__ or ()
            level = list(filter(gc.is_tracked, gc.get_referents(*holders)))
            if self.serves_web and caches_among(level):
                _proxy_caches(holders)


class _Role(Enum):
    IRRELEVANT = auto()
    HOLDER = auto()
    """A container or a library's object, which may refer to the user's objects."""
    FUNCTION = auto()
    APPLICATION = auto()
    USERS = auto()


@lru_cache(maxsize=4096)
def _role_of(kind: type) -> _Role:
    if is_opaque_class(kind) or package_of(kind) in _SCHEMA_PACKAGES:
        return _Role.IRRELEVANT
    if kind is FunctionType:
        return _Role.FUNCTION
    if is_application_class(kind):
        return _Role.APPLICATION
    return _Role.USERS if is_users_class(kind) else _Role.HOLDER


def _proxy_caches(holders: list[Any]) -> None:
    """Replace the `lru_cache` functions that a framework's objects refer to, such as FastAPI's dependencies.

    This is never undone, because the framework copies the references. Outside a web test, they work as before.
    """
    for holder in holders:
        if any(map(is_cache, gc.get_referents(holder))):
            for part in parts_of(holder)[0] + parts_of(_attributes(holder))[0]:
                if any(map(is_cache, contents := part.read())):
                    part.write(tuple(ProcessCache(value) if is_cache(value) else value for value in contents))


def _packages_of(app: object) -> set[str]:
    """Return the libraries that define an application's class and its bases."""
    packages = {package_of(base) for base in type(app).__mro__}
    if has_users_class(app):
        packages.remove(package_of(type(app)))
    return packages - {"builtins", "functools"}


def _attributes(value: object) -> dict[str, Any]:
    return getattr(value, "__dict__", {})


def _is_users_function(function: FunctionType) -> bool:
    """Whether the user wrote a function, or one that it wraps."""
    return is_user_file(function.__globals__.get("__file__") or "<none>") or hasattr(function, "__wrapped__")

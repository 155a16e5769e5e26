"""Gives each web process its own state of the application object, such as `app.state` and `app.config`.

A framework's description of a few hundred routes has tens of thousands of mutable parts, which would make every switch
between processes slow. They do not change while the application runs, so they stay shared. The search passes through
them, to find the user's own middleware, views and closures.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from functools import lru_cache
from itertools import compress, count
from operator import is_not
from types import FunctionType
from typing import Any

from palm.sim.user_code.effects import current_process
from palm.sim.user_code.processes.forking import ProcessCache, is_application, is_application_class, is_cache
from palm.sim.user_code.processes.mutable_parts import (
    Contents,
    Part,
    is_opaque,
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
    """The state of one application in each web process, for one simulation.

    `modules` holds the state of the user's modules, and `shared` has the objects that stay shared with the test.
    """

    def __init__(self, modules: ProcessGlobals, app: object, shared: Iterable[Any]) -> None:
        super().__init__(serves_web=modules.serves_web)
        self._app = app
        self._frameworks = _FRAMEWORKS | _packages_of(app)
        self._seen, self._shared = dict(modules._seen), set(modules._shared)
        self._passed: dict[int, object] = {}
        self._unsearched: list[object] = []
        """The framework's objects that a search has met."""
        self._inherited: dict[object, list[Contents]] = {}
        """The test's contents that each process has last received."""
        self._share(list(shared))
        self._unsearched.clear()
        self._shared_caches = list(filter(is_cache, map(self._seen.get, self._shared)))

    def separate_everything(self) -> None:
        self._unsearched.append(self._app)
        while self._unsearched:
            level, self._unsearched = self._unsearched, []
            for value in self._pass_through(level):
                if is_application(value) or value is self._app:
                    self._separate_application(value)
                else:
                    self._add(self._search([value]))

    def separate_state_attribute(self, module_values: Iterable[Any]) -> None:
        """Separate only `app.state`, but not the values of global variables that it refers to."""
        self._seen.update((id(value), value) for value in module_values)
        for value in self._pass_through([self._app]):
            if is_application(value) and "state" in _attributes(value):
                self._add(self._search([_attributes(_attributes(value)["state"])]))

    def fork(self, process: object) -> None:
        super().fork(process)
        self._inherited[process] = list(self._saved[None])
        if (running := current_process()) is not None and running.state.caches is not None:
            running.state.caches.update({cache: cache for cache in self._shared_caches})

    def pass_on_changes(self) -> None:
        """Apply the test's changes to all processes, such as a dependency override set since their start."""
        with self.outside_processes():
            current = self._save()
            for process, inherited in self._inherited.items():
                own = self._saved[process]
                for index in compress(count(), map(is_not, inherited, current)):
                    own[index] = merged(self.parts[index], own[index], inherited[index], current[index])
                inherited[:] = current

    def _add(self, parts: list[Part]) -> None:
        self.parts += parts
        self._saved[None] += [part.read() for part in parts]

    def _separate_application(self, app: object) -> None:
        """Separate an application's attributes. Routers and routes are applications too, but have no state."""
        attributes = _attributes(app)
        if type(app) is FunctionType:
            self._add(self._search(parts_of(app)[1] if _is_users_function(app) else []))
        elif app is self._app or has_users_class(app) or "state" in attributes or "config" in attributes:
            if isinstance(overrides := attributes.get("dependency_overrides"), dict):
                # The overrides are the test's code, so the fakes that they refer to stay shared.
                self._share(list(overrides.values()))
            self._add(self._search([attributes]))
            for name in ("state", "config"):
                if self._is_frameworks(value := attributes.get(name)):
                    own_parts, referents = parts_of(value)
                    self._add(own_parts + self._search(referents))

    def _is_skipped(self, value: object) -> bool:
        if value is self._app or is_application(value) or self._is_frameworks(value):
            self._unsearched.append(value)
            return True
        return False

    def _is_frameworks(self, value: object) -> bool:
        return package_of(type(value)) in self._frameworks

    def _pass_through(self, level: list[Any]) -> Iterator[Any]:
        """Yield the applications and the user's objects that `level` leads to, and look only inside the former.

        This runs for every simulation, so it works on whole levels of the object graph, which is several times as fast.
        """
        in_libraries = library_globals()
        while level:
            holders = []
            for value in level:
                role = _Role.IRRELEVANT if is_opaque(value) else _role_of(type(value))
                if role is _Role.IRRELEVANT or (type(value) in (list, dict, set) and not value):
                    continue
                key = id(value)  # each call runs the audit hooks
                if key in self._passed:
                    continue
                self._passed[key] = value
                if value is self._app or (role is not _Role.HOLDER and is_application(value)):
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
            if self.serves_web and any(map(is_cache, level)):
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
    if package_of(kind) in _SCHEMA_PACKAGES:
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

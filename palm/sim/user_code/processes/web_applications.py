"""Gives each web process its own state of the application object, such as `app.state` and `app.config`.

A framework's description of a few hundred routes has tens of thousands of mutable parts, which would make every switch
between processes slow. They do not change while the application runs, so they stay shared. The search passes through
them, to find the user's own middleware, views and closures.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator
from itertools import compress, count
from operator import is_not
from types import FunctionType
from typing import Any

from palm.sim.user_code.processes.forking import is_application, is_cache
from palm.sim.user_code.processes.mutable_parts import Contents, Part, is_opaque, library_globals, merged, parts_of
from palm.sim.user_code.processes.process_globals import ProcessGlobals
from palm.sim.user_code.user_files import has_users_class, is_user_file, package_of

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

    def separate_everything(self) -> None:
        self._unsearched.append(self._app)
        while self._unsearched:
            for value in self._pass_through(self._unsearched.pop()):
                if is_application(value) or value is self._app:
                    self._separate_application(value)
                elif _is_users(value):
                    self._add(self._search([value]))
                elif any(map(is_cache, gc.get_referents(value))):  # such as a dependency with `@lru_cache`
                    self._add(parts_of(value)[0])

    def separate_state_attribute(self, module_values: Iterable[Any]) -> None:
        """Separate only `app.state`, but not the values of global variables that it refers to."""
        self._seen.update((id(value), value) for value in module_values)
        for value in self._pass_through(self._app):
            if is_application(value) and "state" in _attributes(value):
                self._add(self._search([_attributes(value)["state"].__dict__]))

    def fork(self, process: object) -> None:
        super().fork(process)
        self._inherited[process] = list(self._saved[None])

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
            self._add(self._search(parts_of(app)[1] if _is_users(app) else []))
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

    def _pass_through(self, start: object) -> Iterator[Any]:
        """Yield the objects that `start` leads to, without looking inside those of the user."""
        skipped, pending = library_globals(), [start]
        for value in pending:
            if id(value) in self._passed or is_opaque(value):
                continue
            self._passed[id(value)] = value
            is_app = value is self._app or is_application(value)
            if not is_app and (id(value) in skipped or id(value) in self._shared):
                continue
            if package_of(type(value)) in _SCHEMA_PACKAGES:
                continue
            yield value
            if type(value) is FunctionType:
                pending += () if _is_users(value) and not is_app else value.__closure__ or ()
            elif is_app or not has_users_class(value):
                pending += gc.get_referents(value)


def _packages_of(app: object) -> set[str]:
    """Return the libraries that define an application's class and its bases."""
    packages = {package_of(base) for base in type(app).__mro__}
    if has_users_class(app):
        packages.remove(package_of(type(app)))
    return packages - {"builtins", "functools"}


def _attributes(value: object) -> dict[str, Any]:
    return getattr(value, "__dict__", {})


def _is_users(value: object) -> bool:
    if type(value) is FunctionType:
        return is_user_file(value.__code__.co_filename) or hasattr(value, "__wrapped__")
    return has_users_class(value)

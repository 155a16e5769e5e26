"""Notices which of the shared globals the application changes, or uses as locks.

A fixture that empties a cache names it, so all processes share it, and a stale copy can no longer fail the test. That
cannot be told from a list of fake emails, which must be shared. So both are reported, and the user decides.

The variables are compared at each switch between processes, because only then is it known who has changed them.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from types import FunctionType, ModuleType
from typing import Any

from palm.sim.libraries.orm_models import belongs_to_orm, is_model
from palm.sim.user_code.concurrency.locks import Lock, RLock
from palm.sim.user_code.processes.forking import is_application, is_cache
from palm.sim.user_code.processes.mutable_parts import Part, Snapshot, is_opaque, library_globals, parts_of
from palm.sim.user_code.processes.process_globals import MAX_LIBRARY_PARTS, ProcessGlobals
from palm.sim.user_code.user_files import package_of
from palm.testing.isolation.module_source import imports, source_of

Holder = ModuleType | type

MAX_COMPARED_ITEMS = 1_000
"""The size above which only a container's length is compared. A large lookup table would slow every switch down."""


class SharedChanges:
    """Watches the shared variables of `state`.

    Attributes:
        changed: The module or class and the name of each variable that a process has changed, in any run so far.
        locks: Likewise, each variable whose lock a process has taken. Real processes would not exclude each other.
    """

    def __init__(self, state: ProcessGlobals) -> None:
        self.changed: list[tuple[Holder, str]] = []
        self.locks: list[tuple[Holder, str]] = []
        self._state = state
        self._variables: list[_Variable] = []
        self._holders = 0
        """How many of the state's holders have been searched for variables."""
        state.before_switch = self._before_switch

    def _before_switch(self, leaving: object) -> None:
        for variable in [variable for variable in self._variables if variable.was_locked()]:
            if leaving is not None and (variable.holder, variable.name) not in self.locks:
                self.locks.append((variable.holder, variable.name))
        for variable in [variable for variable in self._variables if variable.has_changed()]:
            # The test's own changes are not reported.
            if leaving is None:
                variable.read()
            else:
                self._variables.remove(variable)
                self.changed.append((variable.holder, variable.name))
        for holder, sharing in self._state.sharings[self._holders :]:
            names = [name for name in vars(holder) if name in sharing.shared and _may_hold_state(holder, name)]
            self._variables += [_Variable(holder, name, self._state) for name in names]
        self._holders = len(self._state.sharings)


class _Variable:
    def __init__(self, holder: Holder, name: str, state: ProcessGlobals) -> None:
        self.holder = holder
        self.name = name
        self._state = state
        self.read()

    def read(self) -> None:
        self._value = vars(self.holder).get(self.name)
        self._caches: list[Any] = []
        self._large: list[Collection[Any]] = []
        self._locks: list[Any] = []
        self._snapshot = Snapshot(list(self._parts()))
        self._sizes = self._measure()
        self._acquisitions = sum(lock.acquisitions for lock in self._locks)

    def was_locked(self) -> bool:
        """Whether one of its locks has been taken since the last call."""
        if not self._locks:
            return False
        earlier, self._acquisitions = self._acquisitions, sum(lock.acquisitions for lock in self._locks)
        return self._acquisitions != earlier

    def has_changed(self) -> bool:
        is_assigned = vars(self.holder).get(self.name) is not self._value
        return is_assigned or not self._snapshot.is_current() or self._measure() != self._sizes

    def _measure(self) -> list[int]:
        return [*(cache.cache_info().misses for cache in self._caches), *map(len, self._large)]

    def _parts(self) -> Iterator[Part]:
        values, seen, in_libraries = [self._value], set[int](), library_globals()
        for value in values:
            if type(value) in (Lock, RLock):
                self._locks.append(value)
            if is_opaque(value) or id(value) in seen or id(value) in in_libraries or self._is_skipped(value):
                continue
            seen.add(id(value))
            if len(seen) > MAX_LIBRARY_PARTS:  # each would slow every switch down
                return
            self._caches += filter(is_cache, [value])
            parts, referents = parts_of(value)
            large = [view for part in parts for view in part.views if len(view) > MAX_COMPARED_ITEMS]
            if large:
                self._large += large
                continue
            yield from parts
            values += referents

    def _is_skipped(self, value: object) -> bool:
        # Every query changes an engine and a scoped session, and tests name them only to reach the database.
        is_database = package_of(type(value)) in ("sqlalchemy", "peewee")
        return is_database or is_application(value) or self._state.is_separated(value)


def _may_hold_state(holder: Holder, name: str) -> bool:
    """Whether a variable is worth comparing. Most are functions, classes, or imports of other shared variables."""
    value = vars(holder)[name]
    if name.endswith("__") or issubclass(type(value), ModuleType | type):
        return False
    if not isinstance(holder, ModuleType) and is_model(holder) and belongs_to_orm(value):  # it is shared in any case
        return False
    if type(value) is FunctionType and not (value.__closure__ or value.__defaults__ or vars(value)):
        return False
    return not any(
        alias in (name, "*")
        and source_of(source)
        and vars(sys.modules[source]).get(original.strip("*") or name) is value
        for alias, source, original in (imports(holder.__name__) if isinstance(holder, ModuleType) else ())
    )

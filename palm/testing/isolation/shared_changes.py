"""Notices which of the shared globals the application changes, or uses as locks.

A fixture that empties a cache names it, so all processes share it, and a stale copy can no longer fail the test. That
cannot be told from a list of fake emails, which must be shared. So both are reported, and the user decides.

The variables are compared at each switch between processes, because only then is it known who has changed them.
"""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import islice
from operator import is_not
from types import FunctionType, ModuleType
from typing import Any

from palm.sim.libraries.orm_models import belongs_to_orm, is_model
from palm.sim.user_code.concurrency.locks import Lock, RLock
from palm.sim.user_code.processes.forking import is_application, is_cache
from palm.sim.user_code.processes.mutable_parts import Part, Snapshot, is_opaque, library_globals, parts_of
from palm.sim.user_code.processes.process_globals import ProcessGlobals
from palm.sim.user_code.user_files import package_of
from palm.testing.isolation.module_source import imports, source_of

Holder = ModuleType | type

MAX_COMPARED_ITEMS = 2_500
"""The limit for all variables together, at which the comparison takes about 3% of a run. If a container does not fit,
only its length is compared.
"""

_ITEMS_PER_OBJECT = 4
"""Visiting an object takes as long as comparing this many items."""

_CONTAINERS = dict, list, set, tuple, frozenset, bytearray, deque, defaultdict, OrderedDict, Counter
"""The classes whose `len` runs none of the user's code."""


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
        self._with_locks: list[_Variable] = []
        self._comparison = _Comparison([])
        self._holders = 0
        """How many of the state's holders have been searched for variables."""
        state.before_switch = self._before_switch

    def _before_switch(self, leaving: object) -> None:
        for variable in [variable for variable in self._with_locks if variable.was_locked()]:
            if leaving is not None and (variable.holder, variable.name) not in self.locks:
                self.locks.append((variable.holder, variable.name))
        if self._holders == len(self._state.sharings) and self._comparison.is_current():
            return
        for variable in [variable for variable in self._variables if not variable.comparison.is_current()]:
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
        self._divide_limit()
        self._with_locks = [variable for variable in self._variables if variable.whole.locks]
        self._comparison = _Comparison(self._variables)

    def _divide_limit(self) -> None:
        """Serve the smallest variables first, so that a lookup table does not hide the changes of the others."""
        left = MAX_COMPARED_ITEMS
        for index, variable in enumerate(sorted(self._variables, key=lambda variable: variable.whole.items)):
            share = min(variable.whole.items, left // (len(self._variables) - index))
            variable.limit_to(share)
            left -= share


@dataclass(slots=True)
class _Contents:
    """The objects that a variable leads to, as far as a limit allows. Comparing them costs `items`."""

    items: int = 0
    parts: list[Part] = field(default_factory=list)
    large: list[Collection[Any]] = field(default_factory=list)
    caches: list[Any] = field(default_factory=list)
    locks: list[Any] = field(default_factory=list)


class _Comparison:
    """A snapshot of some variables. One for all of them is much faster than one for each."""

    def __init__(self, variables: list[_Variable]) -> None:
        self._namespaces = [vars(variable.holder) for variable in variables]
        self._names = [variable.name for variable in variables]
        self._large = [view for variable in variables for view in variable.compared.large]
        self._caches = [cache for variable in variables for cache in variable.whole.caches]
        self._snapshot = Snapshot([part for variable in variables for part in variable.compared.parts])
        self._values, self._sizes = self._look_up(), self._measure()

    def is_current(self) -> bool:
        is_assigned = any(map(is_not, self._look_up(), self._values))
        return not is_assigned and self._snapshot.is_current() and self._measure() == self._sizes

    def _look_up(self) -> list[object]:
        return [namespace.get(name) for namespace, name in zip(self._namespaces, self._names, strict=True)]

    def _measure(self) -> list[int]:
        return [*(cache.cache_info().misses for cache in self._caches), *map(len, self._large)]


class _Variable:
    """A shared variable. `whole` is what could be compared if it were the only one, and `compared` fits its share."""

    def __init__(self, holder: Holder, name: str, state: ProcessGlobals) -> None:
        self.holder = holder
        self.name = name
        self._state = state
        self.read()

    def read(self) -> None:
        self.whole = self._search(MAX_COMPARED_ITEMS)
        self._share: int | None = None
        self._acquisitions = sum(lock.acquisitions for lock in self.whole.locks)

    def limit_to(self, share: int) -> None:
        """Choose what is compared. Call this after each `read`."""
        if share != self._share:
            self._share = share
            self.compared = self.whole if share == self.whole.items else self._search(share)
            self.comparison = _Comparison([self])

    def was_locked(self) -> bool:
        """Whether one of its locks has been taken since the last call."""
        earlier, self._acquisitions = self._acquisitions, sum(lock.acquisitions for lock in self.whole.locks)
        return self._acquisitions != earlier

    def _search(self, limit: int) -> _Contents:
        values: list[Any] = [vars(self.holder).get(self.name)]
        found, seen, in_libraries = _Contents(), set[int](), library_globals()
        for value in islice(values, MAX_COMPARED_ITEMS):
            if type(value) in (Lock, RLock):
                found.locks.append(value)
            if found.items > limit:  # only locks are still wanted
                continue
            if is_opaque(value) or id(value) in seen or id(value) in in_libraries or self._is_skipped(value):
                continue
            seen.add(id(value))
            found.items += _ITEMS_PER_OBJECT
            found.caches += filter(is_cache, [value])
            if type(value) in _CONTAINERS and found.items + len(value) > limit:  # `parts_of` would read it all
                found.large.append(value)
                continue
            parts, referents = parts_of(value)
            views = [view for part in parts for view in part.views]
            items = sum(map(len, views)) + sum(len(part.read()) for part in parts if not part.views)
            if found.items + items > limit:
                found.large += views
                continue
            found.items += items
            found.parts += parts
            values += referents
        return found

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

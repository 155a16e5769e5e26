"""Gives checks and programs their own copies of the fakes' modules, if they cannot share the connections in these.

A copy keeps its own connections, and the variables that go with them, such as a pool's counter. All other variables are
linked to the fake's, so its records stay visible. A program also gets a copy if it has variables of its own in these
modules. This module serves both worlds.
"""

from __future__ import annotations

import sqlite3
import sys
from collections import deque
from collections.abc import Collection, Iterator
from itertools import count, islice
from pathlib import Path
from threading import Semaphore
from traceback import walk_stack
from types import FunctionType, ModuleType
from typing import Any

from palm.scenario.fake_compatibility.global_uses import Global, GlobalUses, global_of
from palm.scenario.fake_compatibility.source_names import imported_files
from palm.scenario.sources import CodeRef
from palm.sim.user_code.cached_connections import is_client
from palm.sim.user_code.concurrency.threads import SimpleQueue
from palm.sim.user_code.processes.mutable_parts import ATOMS, is_opaque, parts_of
from palm.sim.user_code.shared_modules import SharedModules, variables_of

Location = tuple[Any, ...]
"""A file and the name of a global, followed by any attributes or keys."""

_COUNTERS = (count, Semaphore)
_MAX_DEPTH = 7
"""Enough for a wrapped connection in a queue, in an object, in a dict."""
_MAX_ITEMS = 32
"""A pool shows a connection among its first items, and searching all of a fake's records would be slow."""


class ReaderCopies:
    """Watches the connections in the shared modules of `files`.

    If an earlier attempt at the run has found `connections`, checks and programs get copies from the start.
    """

    def __init__(
        self,
        shared: SharedModules,
        files: Collection[Path],
        applications: Collection[Global],
        connections: Collection[Location] = (),
    ) -> None:
        self._shared = shared
        self._applications = applications
        self._files = files
        self._module_names = {shared.modules[file].__name__ for file in files}
        found = list(self._search())
        self._opened_on_import = [(location, value) for location, value in found if _can_reopen(value)]
        self._unfilled = [(location, value) for location, value in found if type(value) in (list, deque)]
        self._pools: set[Location] = set()
        self.watch_pools()
        self._connections = set(connections)
        self._is_repeat = bool(connections)
        self._assigned: set[str] = set()
        self._records: set[str] = set()
        self._own_variables: Collection[Global] = ()
        self._unlinked: dict[Path, ModuleType] = {}
        self._uses = GlobalUses(())
        self._private: set[str] = set()

    @property
    def warning(self) -> str:
        if not self._private:
            return ""
        repeat = "the run was repeated, and " if self._is_repeat else ""
        names = ", ".join(sorted(self._private))
        return (
            f"checks and programs could not share a fake's connections, so {repeat}they got their own {names}, without "
            "anything that the fake stored there; to avoid this, open a new connection in each function"
        )

    def has_closed_connection(self) -> bool:
        return any(_is_closed(value) for _, value in self._opened_on_import)

    def watch_pools(self) -> None:
        """Examine the first contents of each list and queue, because a pool may be empty again when the run ends."""
        if filled := [entry for entry in self._unfilled if entry[1]]:
            self._unfilled = [entry for entry in self._unfilled if not entry[1]]
            for location, container in filled:
                if any(is_client(value) for _, value in self._search_in(container, location)):
                    self._pools.add(location)

    def uses_pool(self, user: Global) -> bool:
        """Whether a function or application uses a list or queue that has held connections."""
        self.watch_pools()
        variables = {location[:2] for location in self._pools}
        return bool(variables) and not variables.isdisjoint(self._uses_of(user).used_by(user))

    def find_connections(self) -> set[Location]:
        closed = {location for location, value in self._opened_on_import if _is_closed(value)}
        clients = {location for location, value in (*self._opened_on_import, *self._search()) if is_client(value)}
        return closed | clients | self._pools

    def prepare_for(self, code: CodeRef, own_variables: Collection[Global] = ()) -> None:
        """Decide whether the check or program that is loaded next executes the fakes' files again."""
        reader = global_of(code)
        if self.has_closed_connection():
            self._connections |= self.find_connections()
        self._own_variables = own_variables
        if self._connections:
            self.add_reader(reader)
        elif own_variables:
            self._uses = self._uses_of(reader)
        else:
            self._shared.resume()
            return
        self._shared.suspend(self._files, self.link_module)

    def add_reader(self, reader: Global) -> None:
        self._uses = self._uses_of(reader)
        self._records |= self._uses.records_for(reader, self._applications)
        self._assigned = (self._assigned | self._uses.assigned_by(reader)) - self._records

    def link_module(self, file: Path, copy: ModuleType) -> None:
        """Link a copy once the copies that import it are complete. They may reset its records, or add routes to it."""
        self._unlinked[file] = copy
        running = (frame.f_code for frame, _ in walk_stack(sys._getframe()))
        if any(code.co_name == "<module>" and Path(code.co_filename).resolve() in self._files for code in running):
            return
        while self._unlinked:
            file, copy = self._unlinked.popitem()
            for name, _ in _members(self._shared.modules[file]):
                self.link(self._shared.modules[file], copy, (file, name))

    def link(self, original: object, copy: object, location: Location) -> None:
        """Link the variable at `location` from `original` into `copy`, except for its private parts."""
        name = location[-1]
        value, own = variables_of(original).get(name), variables_of(copy).get(name)
        if location in self._connections or self._goes_with_connection(name, value):
            self._private.add(f"`{'.'.join(map(str, location[1:]))}`")
        elif type(value) is ModuleType or self._is_own_variable(location):
            return
        elif not self._must_descend(value, location):
            self._shared.link(original, copy, name)
        elif len(location) < _MAX_DEPTH and own is not value and type(own).__name__ == type(value).__name__:
            for member, _ in _members(value):
                self.link(value, own, (*location, member))

    def _is_own_variable(self, location: Location) -> bool:
        """The file does not matter, because another one may have imported the variable."""
        return any(location[1:] == (variable.name,) for variable in self._own_variables)

    def _goes_with_connection(self, name: str, value: object) -> bool:
        if not self._connections:
            return False
        plain = {location for location, _ in self._opened_on_import} - self._pools
        if type(value) in (int, float, count) and self._connections <= plain:
            return False  # without a pool, a number counts something else, such as charges
        return name in self._assigned or (issubclass(type(value), _COUNTERS) and name not in self._records)

    def _uses_of(self, user: Global) -> GlobalUses:
        return GlobalUses({user.file, *self._files, *imported_files([user.file], near=self._files)})

    def _must_descend(self, value: object, location: Location) -> bool:
        """Whether a value or its code refers to something private, so that the fake's value cannot replace it."""
        if type(value) is dict:
            return self._holds_connection(location) or not self._assigned.isdisjoint(value)
        has_code = type(value) in (FunctionType, classmethod, staticmethod, property) or self._is_users(value)
        return has_code and any(map(self._has_private_part, self._uses.used_by(Global(*location[:2]))))

    def _has_private_part(self, variable: Global) -> bool:
        return variable in self._own_variables or variable.name in self._assigned or self._holds_connection(variable)

    def _holds_connection(self, location: Location) -> bool:
        return any(connection[: len(location)] == location for connection in self._connections)

    def _is_users(self, value: Any) -> bool:
        kind = value if issubclass(type(value), type) else type(value)
        return kind.__module__ in self._module_names or kind.__name__ == "SimpleNamespace"

    def _search(self) -> Iterator[tuple[Location, object]]:
        for file in self._files:
            for name, value in _members(self._shared.modules[file]):
                yield from self._search_in(value, (file, name))

    def _search_in(self, root: object, start: Location) -> Iterator[tuple[Location, object]]:
        """Yield the lists, queues and closable objects in a value. The items of a container have its location."""
        pending, seen = [(root, start, len(start))], set()
        for value, location, depth in pending:
            if type(value) in ATOMS or id(value) in seen or depth > _MAX_DEPTH:
                continue
            seen.add(id(value))
            if hasattr(type(value), "close") and not self._is_users(value):
                yield location, value
            elif depth == len(location) and (type(value) is dict or self._is_users(value)):
                pending += [(item, (*location, name), depth + 1) for name, item in islice(_members(value), _MAX_ITEMS)]
            elif not is_opaque(value) or type(value) is SimpleQueue:
                if type(value) in (list, deque):
                    yield location, value
                pending += [(item, location, depth + 1) for item in parts_of(value)[1][:_MAX_ITEMS]]


def _members(holder: object) -> Iterator[tuple[Any, Any]]:
    return ((name, value) for name, value in list(variables_of(holder).items()) if not str(name).endswith("__"))


def _can_reopen(value: object) -> bool:
    """Whether a value is open, and a new one could replace it. A new database in memory would lack the records."""
    if isinstance(value, sqlite3.Connection) and not is_client(value):  # that knows only simulated connections
        try:
            return any(file for _, _, file in sqlite3.Cursor(value).execute("PRAGMA database_list").fetchall())
        except sqlite3.Error:
            return False
    return hasattr(type(value), "close") and not _is_closed(value)


def _is_closed(connection: object) -> bool:
    if isinstance(connection, sqlite3.Connection):
        try:
            return connection.total_changes < 0  # SQLite has no attribute for it, but this one raises
        except sqlite3.ProgrammingError:
            return True
    return any(hasattr(type(connection), name) and getattr(connection, name) == 1 for name in ("closed", "is_closed"))

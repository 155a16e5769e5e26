"""Finds a connection that is kept in a fake's module, and is used by a process or check other than its owner.

A simulated connection has the host and the transaction of the process that opened it, and ends with that process.
"""

from __future__ import annotations

import sqlite3
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from types import CodeType, FunctionType, ModuleType

from palm.scenario.sharing.objects import is_ignored, is_library_class, is_users_class, referents
from palm.scenario.sharing.uses import User, Variable, VariableWatch
from palm.sim.libraries.sqlalchemy.engines import engine_class
from palm.sim.user_code.filesystem.sqlite import has_file
from palm.sim.user_code.processes.mutable_parts import ATOMS, library_globals
from palm.sim.user_code.user_files import package_of

_CLIENT_PACKAGES = frozenset({"asyncpg", "psycopg", "psycopg2", "psycopg_pool", "redis", "smtplib", "sqlalchemy"})
_MAX_ITEMS = 32
"""A larger dict holds a fake's records, and searching them all between its requests would be slow."""
_MAX_POOLED = 8
"""A pool, or a wrapper in it, shows a connection among its first items."""
_MAX_OBJECTS = 200
"""The most that are searched for each variable, nearest first. A wrapped connection in a pool is within twenty."""
_FIX = "open a new connection in each function, instead of keeping one in a fake's module"


@dataclass(eq=False)
class _Connection:
    """A connection that `variable` leads to. One that is opened on import has no `owner` until it is closed."""

    value: object
    variable: Variable
    is_pooled: bool
    owner: User | None = None
    users: dict[User, None] = field(default_factory=dict)


class KeptConnections:
    """Watches the connections in `modules`. `find_user` returns the process or check whose code is running."""

    def __init__(
        self, modules: Iterable[ModuleType], watch: VariableWatch, find_user: Callable[[], User | None]
    ) -> None:
        self._modules = list(modules)
        self._all_modules = dict.fromkeys(self._modules)
        self._watch = watch
        self._find_user = find_user
        self._connections: dict[int, _Connection] = {}
        self._held_by: dict[Variable, dict[_Connection, None]] = {}
        self._entry_points: dict[User, object] = {}
        for variable, found, is_pooled in _closables_in(self._modules, enters_libraries=True):
            if not _is_closed(found):
                self._connections.setdefault(id(found), _Connection(found, variable, is_pooled))
        self._watch_holders(self._modules)

    def add_modules(self, modules: Iterable[ModuleType]) -> None:
        """Watch the other names that the modules of a check or program have for the connections."""
        new = {module: None for module in modules if module not in self._all_modules}
        self._all_modules |= new
        self._watch_holders(new)

    def add_entry_point(self, user: User, entry_point: object) -> None:
        self._entry_points[user] = entry_point

    def note_opened(self, user: User) -> None:
        """Make `user`, whose code has run last, the owner of the connections that have appeared since the last call."""
        known = len(self._connections)
        for variable, found, is_pooled in _closables_in(self._modules, enters_libraries=False):
            if id(found) not in self._connections and _is_client(found):
                self._connections[id(found)] = _Connection(found, variable, is_pooled, user, {user: None})
        if len(self._connections) > known:
            self._watch_holders(self._all_modules)

    def note_closed(self, user: User) -> None:
        """Make `user`, whose code has run last, the owner of the ownerless connections that are closed now."""
        for variable, connections in self._held_by.items():
            if user in self._entry_points and variable.value is self._entry_points[user]:
                for connection in connections:
                    connection.users[user] = None
        for connection in self._connections.values():
            if connection.owner is None and _is_closed(connection.value):
                connection.owner = user
                if user.kind != "program":  # a program runs concurrently with the earlier users
                    connection.users.clear()
                connection.users[user] = None

    def find_problem(self, failure: str) -> str:
        """Describe the first connection that cannot be shared. `failure` describes a crashed check or program."""
        for connection in self._connections.values():
            owner, users = connection.owner, list(connection.users)
            if len(users) < 2:
                continue
            if owner is not None:
                other = next(user for user in users if user != owner)
                whose = "an earlier start of it" if other[:2] == owner[:2] and owner.kind == "program" else owner
                return f"{other} uses {connection.variable}, where {whose} has opened or closed a connection: {_FIX}"
            if not _is_client(connection.value):
                continue
            if connection.is_pooled and any(user.kind == "program" for user in users):
                return f"{users[0]} and {users[1]} both take connections from {connection.variable}: {_FIX}"
            if failure and any(user.kind != "service" for user in users):
                cause = f"{users[0]} and {users[1]} share the connection in {connection.variable}"
                return f"{failure}, possibly because {cause}: {_FIX}"
        return ""

    def _watch_holders(self, modules: Iterable[ModuleType]) -> None:
        if not self._connections:
            return
        for variable, found, _ in _closables_in(modules, enters_libraries=True):
            if (connection := self._connections.get(id(found))) is not None:
                self._hold(variable, connection)

    def _hold(self, variable: Variable, connection: _Connection) -> None:
        held = self._held_by.setdefault(variable, {})
        # A fake may replace its connection for each request, and one of them is enough to show who else uses it.
        if connection.owner is None or all(other.owner != connection.owner for other in held):
            held[connection] = None
            self._watch.add(variable, self._on_use)

    def _on_use(self, variable: Variable, code: CodeType) -> None:
        if (user := self._find_user()) is not None:
            for connection in self._held_by[variable]:
                connection.users[user] = None


def _closables_in(modules: Iterable[ModuleType], *, enters_libraries: bool) -> Iterator[tuple[Variable, object, bool]]:
    """Yield the objects with a `close` method that each variable leads to, and whether they are in a list or queue."""
    in_libraries = library_globals()
    for module in modules:
        for name, value in vars(module).copy().items():
            if not name.endswith("__") and _may_hold_connection(value):
                for found, is_pooled in _search(value, in_libraries, enters_libraries=enters_libraries):
                    yield Variable(module, str(name)), found, is_pooled


def _may_hold_connection(value: object) -> bool:
    if type(value) is FunctionType:
        return bool(value.__closure__ or value.__defaults__ or value.__kwdefaults__ or vars(value))
    return not is_ignored(value)


def _search(root: object, in_libraries: Container[int], *, enters_libraries: bool) -> Iterator[tuple[object, bool]]:
    pending, seen = [(root, False)], set()
    for value, is_pooled in pending:
        kind: type = type(value)
        if (key := id(value)) in seen or key in in_libraries or is_ignored(value):
            continue
        seen.add(key)
        if hasattr(kind, "close") and not is_users_class(kind):
            yield value, is_pooled
        elif len(pending) < _MAX_OBJECTS and (
            not is_library_class(kind) or (enters_libraries and kind is not engine_class())  # its pools are separate
        ):
            items = referents(value, _MAX_ITEMS)
            if is_pooled := is_pooled or kind in (list, deque):
                items = islice(items, _MAX_POOLED)
            pending += [(item, is_pooled) for item in items if type(item) not in ATOMS]


def _is_client(value: object) -> bool:
    if issubclass(type(value), sqlite3.Connection):
        return has_file(value)  # a database in memory may hold the fake's records
    return package_of(type(value)) in _CLIENT_PACKAGES


def _is_closed(connection: object) -> bool:
    if isinstance(connection, sqlite3.Connection):
        try:
            return connection.total_changes < 0  # SQLite has no attribute for it, but this one raises
        except sqlite3.ProgrammingError:
            return True
    return any(hasattr(type(connection), name) and getattr(connection, name) == 1 for name in ("closed", "is_closed"))

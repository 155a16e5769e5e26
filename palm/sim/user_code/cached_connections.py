"""Keeps the connections that are cached in a fake's modules private to the fake, program or check that opened them.

All of these share the modules' variables, but a connection belongs to one simulated process, and closes with it.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Collection
from functools import partial, wraps
from itertools import chain
from types import ModuleType
from typing import Any, NamedTuple

from palm.sim.user_code.filesystem.sqlite import has_file
from palm.sim.user_code.processes.forking import is_cache
from palm.sim.user_code.user_files import package_of

_CLIENT_PACKAGES = frozenset({"asyncpg", "psycopg", "psycopg2", "psycopg_pool", "redis", "smtplib", "sqlalchemy"})
_MAX_CACHE_ENTRIES = 32
"""A larger dict holds a fake's records, and searching it for each request would slow the run down."""
_UNSET = object()


class _Variables(NamedTuple):
    """A module's or object's attributes, or a dict's entries."""

    read: Callable[[], dict[Any, Any]]
    store: Callable[[Any, Any], None]
    delete: Callable[[Any], None]
    initial: dict[Any, Any]


class CachedConnections:
    """Takes connections out of the modules when their owner stops running, and puts them back when it continues.

    It finds those in global variables, in global dicts, classes and objects, in the lists that any of these hold,
    and in the results of cached functions.
    """

    def __init__(self, modules: Collection[ModuleType]) -> None:
        self._owner: object = None
        self._put_back: dict[object, list[Callable[[], None]]] = {}
        values = {id(value): value for module in modules for value in vars(module).values()}
        caches = {key: self._cache_for_each_owner(value) for key, value in values.items() if is_cache(value)}
        for module in modules:
            vars(module).update(
                {name: caches[id(value)] for name, value in vars(module).items() if id(value) in caches}
            )
        module_names = {module.__name__ for module in modules}
        holders = [value for value in values.values() if _may_cache(value, module_names)]
        self._variables = list(map(_variables_of, [*modules, *holders]))
        held = [value for variables in self._variables for value in variables.read().values()]
        # A list that is filled on import holds constants, or connections that belong to no process.
        self._pools = [value for value in held if type(value) is list and not value]

    def switch_to(self, owner: object) -> None:
        if owner is self._owner:
            return
        self._put_back[self._owner] = self._take_out_connections()
        self._owner = owner
        for put_back in self._put_back.pop(owner, ()):
            put_back()

    def put_all_back(self) -> None:
        """Show where the connections of all owners were kept. The modules must not be used afterwards."""
        for put_back in chain.from_iterable(self._put_back.values()):
            put_back()

    def _take_out_connections(self) -> list[Callable[[], None]]:
        put_back: list[Callable[[], None]] = []
        for variables in self._variables:
            for name, value in variables.read().items():
                initial = variables.initial.get(name, _UNSET)
                if value is initial or not _is_connection(value):
                    continue
                put_back.append(partial(variables.store, name, value))
                if initial is _UNSET:
                    variables.delete(name)
                else:
                    variables.store(name, initial)
        for pool in self._pools:
            if pool and all(map(_is_connection, pool)):
                put_back.append(partial(pool.extend, pool.copy()))
                pool.clear()
        return put_back

    def _cache_for_each_owner(self, cached: Any) -> Any:
        """Wrap a cached function, so that its owners share every result except a connection."""
        connections: dict[object, Any] = {}

        def clear() -> None:
            cached.cache_clear()
            connections.pop(self._owner, None)

        @wraps(cached)
        def call(*args: Any, **kwargs: Any) -> Any:
            own, key = connections.setdefault(self._owner, {}), (args, *kwargs.items())
            if key in own:
                return own[key]
            result = cached(*args, **kwargs)
            if _is_connection(result):
                own[key] = result
                cached.cache_clear()
            return result

        vars(call).update(cache_clear=clear, cache_info=cached.cache_info)
        return call


def _may_cache(value: object, module_names: Collection[str]) -> bool:
    kind = type(value)  # `isinstance` would evaluate a lazy object, such as Django's settings
    if issubclass(kind, type):
        return value.__module__ in module_names
    return kind is dict or (kind.__module__ in module_names and hasattr(value, "__dict__"))


def _variables_of(holder: Any) -> _Variables:
    if isinstance(holder, type):
        return _Variables(vars(holder).copy, partial(setattr, holder), partial(delattr, holder), dict(vars(holder)))
    entries = holder if type(holder) is dict else vars(holder)

    def read() -> dict[Any, Any]:
        return {} if entries is holder and len(entries) > _MAX_CACHE_ENTRIES else entries.copy()

    return _Variables(read, entries.__setitem__, entries.__delitem__, entries.copy())


def _is_connection(value: object) -> bool:
    """Whether a value is a connection, or a wrapper that has nothing else in which it could keep records."""
    if is_client(value):
        return True
    held = [item for item in getattr(value, "__dict__", {}).values() if not isinstance(item, str)]
    return bool(held) and all(map(is_client, held))


def is_client(value: object) -> bool:
    if issubclass(type(value), sqlite3.Connection):
        return has_file(value)  # a database in memory may hold the fake's records
    return package_of(type(value)) in _CLIENT_PACKAGES and hasattr(value, "close")

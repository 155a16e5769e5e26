"""Creates a new process's own locks, caches and connections, whose state is in C and cannot be swapped in place."""

from __future__ import annotations

import ast
import itertools
import os
import queue
import sqlite3
from collections.abc import Collection, Container, Iterator
from copy import copy
from functools import cache, lru_cache, update_wrapper
from itertools import compress, repeat
from operator import is_
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType
from typing import Any, NoReturn

from palm.sim.user_code.concurrency.locks import SIMULATED, Lock, RLock
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.environment import current_environment, outside_user_code
from palm.sim.user_code.processes.mutable_parts import Contents, library_globals
from palm.sim.user_code.unsupported.refusals import KAFKA_CLIENT
from palm.sim.user_code.unsupported.refused_calls import refusal
from palm.sim.user_code.user_files import is_palm_file

MAX_ARRAY_BYTES = 1 << 20
"""The size above which a NumPy array stays shared. Such arrays are usually read-only data, such as weights."""

_Cache = type(cache(int))
_NativeQueue = queue.SimpleQueue
_LOCKS = {**SIMULATED, Lock: Lock, RLock: RLock}
_COPIED = {*_LOCKS, _Cache, _NativeQueue, itertools.count, itertools.cycle, sqlite3.Connection, sqlite3.Cursor}
_BOUND_METHODS = (BuiltinMethodType, MethodType, MethodWrapperType)


class Copies:
    """The copies for one process. Objects whose ids are in `shared` are not copied.

    If `proxies_caches`, a `ProcessCache` takes the place of each `lru_cache`.
    """

    def __init__(
        self, shared: Container[int], *, proxies_caches: bool = False, in_libraries: Container[int] | None = None
    ) -> None:
        self._proxies_caches = proxies_caches
        self._shared = shared
        self._in_libraries = library_globals() if in_libraries is None else in_libraries
        self._copies: dict[int, Any] = {}

    def replace_in(self, contents: Contents) -> Contents:
        replaced = tuple(map(self._own, contents))
        return contents if all(map(is_, replaced, contents)) else replaced

    def _own(self, value: Any) -> Any:
        kind = type(value)
        if kind in _BOUND_METHODS and type(value.__self__) in _COPIED:  # such as `Condition.acquire`
            return getattr(self._own(value.__self__), value.__name__)
        if kind in (staticmethod, classmethod) and is_cache(value.__func__):
            return kind(self._own(value.__func__))
        if not is_copied(value) or id(value) in self._shared or id(value) in self._in_libraries:
            return value
        if id(value) not in self._copies:
            self._copies[id(value)] = self._copy(value)
        return self._copies[id(value)]

    def _copy(self, value: Any) -> Any:
        kind = type(value)
        if kind in _LOCKS:
            return _LOCKS[kind]()
        if kind.__module__ == "cimpl":  # confluent-kafka
            return _KafkaClient() if hasattr(kind, "poll") else value
        if _is_small_array(value):
            return value.copy()
        if kind is _Cache:
            return ProcessCache(value) if self._proxies_caches else _empty_cache(value)
        if kind is _NativeQueue:
            return queue.SimpleQueue()
        if kind is itertools.count:
            return itertools.count(*ast.literal_eval(f"[{repr(value)[6:-1]}]"))
        if kind is itertools.cycle:
            return copy(_start_of(value))
        try:
            return self._own(value.connection).cursor() if kind is sqlite3.Cursor else _reopen(value)
        except sqlite3.ProgrammingError:  # it is closed
            return value


class ProcessCache:
    """Stands for an `lru_cache` function, and calls the running process's own copy of it.

    A web framework remembers its dependencies in objects that all processes and runs share, so it must not be given the
    copy of one process. This object is equal to the original, which may be a key of `dependency_overrides`.
    """

    def __init__(self, original: Any) -> None:
        update_wrapper(self, original.__wrapped__)
        self._original = original

    def __call__(self, *args: Any, **named: Any) -> Any:
        return self._own()(*args, **named)

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else MethodType(self, instance)

    def __getattr__(self, name: str) -> Any:
        if name == "_original":  # a copy is being made
            raise AttributeError(name)
        return getattr(self._own(), name)

    def __eq__(self, other: object) -> bool:
        return self._original is (other._original if isinstance(other, ProcessCache) else other)

    def __hash__(self) -> int:
        return hash(self._original)

    def _own(self) -> Any:
        process = current_process()
        if process is None or (caches := process.state.caches) is None:
            return self._original
        if self not in caches:
            caches[self] = _empty_cache(self._original)
        return caches[self]


def _empty_cache(original: Any) -> Any:
    return lru_cache(**original.cache_parameters())(original.__wrapped__)


def copy_for_each_process(kind: type[sqlite3.Connection]) -> None:
    """Treat a subclass of SQLite's connection as the class itself."""
    _COPIED.add(kind)


def is_copied(value: object) -> bool:
    """Whether each process needs a copy of a value."""
    return type(value) in _COPIED or type(value).__module__ == "cimpl" or _is_small_array(value)


def may_need_copies(contents: Contents) -> bool:
    """Whether `Copies.replace_in` could change the contents of a part, judging only by their types."""
    return any(map(_may_need_copy, set(map(type, contents))))


@lru_cache(maxsize=4096)
def _may_need_copy(kind: type) -> bool:
    is_wrapper = kind in (*_BOUND_METHODS, staticmethod, classmethod)
    return is_wrapper or kind in _COPIED or kind.__module__ == "cimpl" or kind.__name__ == "ndarray"


class _KafkaClient:
    """Replaces a Kafka client that was created during an import, and is connected to a real broker."""

    def __getattr__(self, name: str) -> NoReturn:
        environment = current_environment()
        raise refusal(KAFKA_CLIENT, environment and environment.world)


@cache
def _start_of(iterator: Iterator[Any]) -> Iterator[Any]:
    """Return an iterator that is never advanced, so that each copy of it yields the same items."""
    return itertools.tee(iterator, 1)[0]


def _is_small_array(value: Any) -> bool:
    return type(value).__name__ == "ndarray" and value.flags.writeable and value.nbytes <= MAX_ARRAY_BYTES


def _reopen(original: sqlite3.Connection) -> sqlite3.Connection:
    cursor = original.cursor()
    cursor.row_factory = None
    with outside_user_code():
        path = cursor.execute("PRAGMA database_list").fetchall()[0][2]
        settings = {
            name: cursor.execute(f"PRAGMA {name}").fetchall()[0][0] for name in ("foreign_keys", "busy_timeout")
        }
        if path and not os.path.isdir(os.path.dirname(path)):  # an earlier test left it, as in an engine's pool
            return original
    own = sqlite3.connect(path or ":memory:", isolation_level=original.isolation_level, check_same_thread=False)
    if not path:
        original.backup(own)
    for name, value in settings.items():
        own.execute(f"PRAGMA {name} = {value}")
    own.row_factory, own.text_factory = original.row_factory, original.text_factory
    return own


def is_cache(value: object) -> bool:
    return type(value) is _Cache


def caches_among(values: Collection[Any]) -> list[Any]:
    """Do as `filter(is_cache, values)` does, without a call for each of the thousands of values."""
    return list(compress(values, map(is_, map(type, values), repeat(_Cache))))


def is_application(value: object) -> bool:
    """Whether a value is an ASGI or WSGI application, judging by the conventional names of its parameters."""
    kind: type = type(value)
    return _takes_requests(value) if kind is FunctionType else is_application_class(kind)


@lru_cache(maxsize=4096)
def is_application_class(kind: type) -> bool:
    return any(_takes_requests(vars(base).get("__call__")) for base in kind.__mro__)


def _takes_requests(function: object) -> bool:
    if type(function) is not FunctionType:
        return False
    # `pytest --palm-check` wraps the `__call__` of each framework, which hides its parameters.
    if is_palm_file(function.__code__.co_filename) and _takes_requests(vars(function).get("__wrapped__")):
        return True
    parameters = function.__code__.co_varnames[: function.__code__.co_argcount]
    return parameters[-3:] == ("scope", "receive", "send") or parameters[-2:] == ("environ", "start_response")

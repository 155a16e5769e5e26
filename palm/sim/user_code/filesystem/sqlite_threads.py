"""sqlite3's rule that only the thread which opened a connection may use it.

All simulated threads are one real thread, so sqlite3 cannot enforce the rule itself. It applies only within the process
of a PALM server, whose threads the simulator knows. Fakes, web processes and tests share connections on purpose.

The rule is also waived if production might have given each thread its own connection, where the simulator gave one.
"""

from __future__ import annotations

import _thread
import gc
import sqlite3
import sys
import weakref
from collections import deque
from collections.abc import Callable, Collection
from functools import wraps
from types import AsyncGeneratorType, CoroutineType, FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

from palm.sim.user_code.concurrency.thread_locals import values_of_current_thread, values_of_native_locals
from palm.sim.user_code.effects import Process, current_process
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.patching.references import instances_of
from palm.sim.user_code.processes.process_state import LOOP_THREAD_ID, MAIN_THREAD_ID
from palm.sim.user_code.user_files import TOOLS, is_library, is_user_file, package_of

MAX_SEARCHED_OBJECTS = 10_000
"""Enough to get from an ORM's thread-local session to its connection."""

_CODE = type, ModuleType, FrameType, CoroutineType, AsyncGeneratorType

_CONNECTION_METHODS = (
    "backup", "blobopen", "close", "commit", "create_aggregate", "create_collation", "create_function",
    "create_window_function", "cursor", "deserialize", "rollback", "serialize", "set_authorizer",
    "set_progress_handler", "set_trace_callback",
)  # fmt: skip
_CURSOR_METHODS = ("__next__", "close", "fetchall", "fetchmany", "fetchone")
"""Statements are not listed, because `sqlite` checks them also for subclasses that bypass its methods."""


class ServerThread(NamedTuple):
    process: Process
    id: int


def current_server_thread() -> ServerThread | None:
    """Return the running thread, or None unless it belongs to a PALM server."""
    environment, process = current_environment(), current_process()
    if environment is None or environment.native_id is None or process is None:
        return None
    is_palm_server = process.state.is_server and not process.state.is_web
    return ServerThread(process, environment.native_id) if is_palm_server and process.alive else None


def bind_to_opener(connection: Any) -> None:
    connection._palm.opener = current_server_thread()
    frame: FrameType | None = sys._getframe()
    has_passed_user_code = False
    while frame is not None and connection._palm.opener is not None:
        has_passed_user_code |= is_user_file(frame.f_code.co_filename)
        if is_library(frame.f_code.co_filename):
            # A pool may call the user's factory. But Django calls all kinds of user code, and uses `_thread` elsewhere.
            module = str(frame.f_globals.get("__name__"))
            connection._palm.opening_modules.add(module if has_passed_user_code else _whole_package(module))
        frame = frame.f_back


def bind_to_threads(connection_class: type, cursor_class: type) -> None:
    """Add the check to the methods in which sqlite3 makes it. A connection's `_palm.opener` is its `ServerThread`."""
    for kind, names in (connection_class, _CONNECTION_METHODS), (cursor_class, _CURSOR_METHODS):
        for name in names:
            if hasattr(kind, name):  # some depend on the version of SQLite
                setattr(kind, name, _checked(getattr(kind, name)))


def _checked(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(self: Any, /, *args: Any, **options: Any) -> Any:
        check_thread(self if isinstance(self, sqlite3.Connection) else self.connection)
        return method(self, *args, **options)

    return call


def check_thread(connection: Any) -> None:
    opener = connection._palm.opener
    if opener is None:
        return
    user = current_server_thread()
    if user is None or user.process is not opener.process or user.id == opener.id:
        return
    # Simulated threads share some `threading.local` values. So a program that keeps its connection there gets one for
    # both threads, while production gives it two.
    is_main_and_loop = {user.id, opener.id} == {MAIN_THREAD_ID, LOOP_THREAD_ID}
    may_be_per_thread = is_main_and_loop and _leads_to(connection, values_of_current_thread()) is not False
    if may_be_per_thread or _leads_to(connection, values_of_native_locals()) or _may_be_kept_by_real_id(connection):
        connection._palm.opener = None
        return
    raise sqlite3.ProgrammingError(
        "SQLite objects created in a thread can only be used in that same thread. "
        f"The object was created in thread id {opener.id} and this is thread id {user.id}."
    )


def _may_be_kept_by_real_id(connection: Any) -> bool:
    """Whether a library that uses `_thread.get_ident()` has opened the connection, or keeps it under that id.

    Libraries get the same id from that function in all simulated threads. SQLObject pools its connections by it.
    """
    if _use_real_id(connection._palm.opening_modules):
        return True
    real_id = _thread.get_ident()
    tables = [table for table in instances_of(dict) if dict.__contains__(table, real_id)]
    owners = [table for table in tables if _leads_to(connection, [dict.get(table, real_id)])]
    if not owners:
        return False
    for _ in range(2):  # first a `__dict__`, and then its object or module
        owners += gc.get_referrers(*(owner for owner in owners if issubclass(type(owner), dict)))
    modules = (owner.__name__ if type(owner) is ModuleType else package_of(type(owner)) for owner in owners)
    return _use_real_id(set(map(_whole_package, modules)))


def _whole_package(module: str) -> str:
    return f"{module.partition('.')[0]}.*"


def _use_real_id(names: Collection[str]) -> bool:
    """Whether one of the modules or whole packages is a library that has imported `_thread` or its `get_ident`."""
    modules = [module for name, module in list(sys.modules.items()) if name in names or _whole_package(name) in names]
    namespaces = [vars(module) for module in modules if type(module) is ModuleType]
    return any(
        value is _thread or _is_low_level_ident(value)
        for namespace in namespaces
        if is_library(namespace.get("__file__") or "")
        for value in list(namespace.values())
    )


def _is_low_level_ident(value: Any) -> bool:
    """Each simulation has its own wrapper of `_thread.get_ident`, and a library may have kept an earlier one."""
    return type(value) is staticmethod and getattr(value, "__qualname__", "") == _thread.get_ident.__qualname__


def _leads_to(connection: object, values: list[Any]) -> bool | None:
    """Whether one of the values leads to the connection, or None if there are too many objects to tell."""
    pending, seen = deque(values), set[int]()
    while pending:
        value = pending.popleft()
        if value is connection:
            return True
        if len(seen) == MAX_SEARCHED_OBJECTS:
            return None
        if id(value) not in seen and _holds_user_data(type(value)):
            seen.add(id(value))
            pending += _referents_of(value)
            pending += _local_methods(type(value))
    return False


def _referents_of(value: Any) -> list[Any]:
    if type(value) is FunctionType:  # without its globals, which all threads share
        return [value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)]
    return [value()] if type(value) is weakref.ref else gc.get_referents(value)


def _local_methods(kind: type) -> list[FunctionType]:
    """Return the methods of a class that was defined in a function, because they may be closures."""
    if "<locals>" not in kind.__qualname__:
        return []
    return [value for value in vars(kind).values() if type(value) is FunctionType]


def _holds_user_data(kind: type) -> bool:
    """Code leads to all globals, and a simulated socket or an object of Hypothesis to the whole simulation.

    A closure often refers to the server, whose attributes all threads share.
    """
    is_harness = package_of(kind) == "palm" or package_of(kind) in TOOLS
    is_server = any(base.__module__ == "palm.server.servers" for base in kind.__mro__)
    return issubclass(kind, sqlite3.Cursor) or not (issubclass(kind, _CODE) or is_harness or is_server)

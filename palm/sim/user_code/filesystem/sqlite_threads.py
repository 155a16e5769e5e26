"""sqlite3's rule that only the thread which opened a connection may use it.

All simulated threads are one real thread, so sqlite3 cannot enforce the rule itself. It applies only within the process
of a PALM server, whose threads the simulator knows. Fakes, web processes and tests share connections on purpose.
"""

from __future__ import annotations

import gc
import sqlite3
import weakref
from collections import deque
from collections.abc import Callable
from functools import wraps
from types import AsyncGeneratorType, CoroutineType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any, NamedTuple

from palm.sim.user_code.concurrency.thread_locals import values_of_current_thread, values_of_native_locals
from palm.sim.user_code.effects import Process, current_process
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.processes.process_state import LOOP_THREAD_ID, MAIN_THREAD_ID
from palm.sim.user_code.user_files import TOOLS, package_of

MAX_SEARCHED_OBJECTS = 10_000
"""Enough to get from an ORM's thread-local session to its connection."""

_CODE = type, ModuleType, FunctionType, FrameType, CoroutineType, GeneratorType, AsyncGeneratorType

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
    if may_be_per_thread or _leads_to(connection, values_of_native_locals()):
        connection._palm.opener = None
        return
    raise sqlite3.ProgrammingError(
        "SQLite objects created in a thread can only be used in that same thread. "
        f"The object was created in thread id {opener.id} and this is thread id {user.id}."
    )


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
            pending += [value()] if type(value) is weakref.ref else gc.get_referents(value)
    return False


def _holds_user_data(kind: type) -> bool:
    """Code leads to all globals, and a simulated socket or an object of Hypothesis to the whole simulation."""
    is_harness = package_of(kind) == "palm" or package_of(kind) in TOOLS
    return issubclass(kind, sqlite3.Cursor) or not (issubclass(kind, _CODE) or is_harness)

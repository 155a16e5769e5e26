"""Finds the threads, connections and subprocesses of this process, which its forks could not use.

A fork has none of its parent's other threads. It shares the sockets and pipes, so it could read an answer that is meant
for a sibling. Everything here is read from the running process, and needs Linux.
"""

from __future__ import annotations

import gc
import os
import socket
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from palm.net.client_world import EngineThread
from palm.process.preload.files import database_hazards

_GRPC = "a gRPC channel or server"
_ZEROMQ = "an open ZeroMQ context"

_LIBRARY_THREADS = {"event_engine": _GRPC, "grpc": _GRPC, "lifeguard": _GRPC, "ZMQbg": _ZEROMQ}
"""The hazard that a native thread stands for, by the beginning of its name."""

_HARMLESS_THREADS = ("jemalloc_bg_thd", "polars-ooc-clea")
"""A mere import of pandas, pyarrow or Polars starts these. They only clean up, and no call waits for them."""

_HARMLESS_SUBPROCESSES = (".resource_tracker", "multiprocessing.forkserver")
"""Parts of the command lines of `multiprocessing`'s helpers, which outlast a pool and exit with their last user."""


def fork_hazards(own_fd: int) -> list[str]:
    """Describe everything that rules out a fork, apart from the socket `own_fd`."""
    gc.unfreeze()  # `get_objects` leaves out frozen objects
    gc.collect()  # closes the connections that the program has dropped
    objects = gc.get_objects()
    classes = {id(kind): kind for kind in map(type, objects)}  # a metaclass can make a class unhashable

    def instances_of(module: str, name: str) -> list[Any]:
        # `isinstance` would evaluate lazy proxies, such as Django's.
        base = getattr(sys.modules.get(module), name, ())
        matching = {key for key, kind in classes.items() if issubclass(kind, base)}
        return [found for found in objects if id(type(found)) in matching] if matching else []

    if any(engine.is_running for engine in instances_of(EngineThread.__module__, EngineThread.__name__)):
        return ["a connected PALM client"]  # its threads and sockets would only obscure the cause
    hazards = []
    if any(map(_is_open, instances_of("_sqlite3", "Connection"))):
        hazards.append("an open SQLite connection")
    hazards += database_hazards()
    if any(not context.closed for context in instances_of("zmq", "Context")):
        hazards.append(_ZEROMQ)
    # gRPC's threads may not have named themselves yet.
    if any(instances_of("grpc._cython.cygrpc", name) for name in ("Channel", "AioChannel", "Server", "AioServer")):
        hazards.append(_GRPC)
    # An unused pool has no thread or process yet, but already has its pipes.
    pools = instances_of("concurrent.futures.process", "ProcessPoolExecutor")
    if any(getattr(pool, "_result_queue", None) is not None for pool in pools):
        hazards.append("a ProcessPoolExecutor")
    hazards += [*_python_threads(), *_named_native_threads(), *_sockets(own_fd), *_subprocesses()]
    return list(dict.fromkeys(hazards))


def count_unnamed_threads() -> int:
    """Count the native threads that cannot be judged: pyarrow's survive a fork, and OpenMP's look the same."""
    return list(_native_thread_names()).count(_thread_name(os.getpid()))


def _is_open(connection: Any) -> bool:
    try:
        connection.total_changes  # noqa: B018  # unlike a query, this works on any thread
    except sys.modules["_sqlite3"].ProgrammingError:
        return False
    return True


def _python_threads() -> Iterator[str]:
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    for ident in sys._current_frames().keys() - {threading.get_ident()}:  # includes those of `_thread`
        yield f"the thread {names[ident]!r}" if ident in names else "a thread"


def _named_native_threads() -> Iterator[str]:
    inherited_name = _thread_name(os.getpid())
    for name in _native_thread_names():
        if name != inherited_name and name not in _HARMLESS_THREADS:
            libraries = (hazard for prefix, hazard in _LIBRARY_THREADS.items() if name.startswith(prefix))
            yield next(libraries, f"the native thread {name!r}")


def _native_thread_names() -> Iterator[str]:
    python_ids = {os.getpid(), *(thread.native_id for thread in threading.enumerate())}
    for thread_id in sorted(set(map(int, os.listdir("/proc/self/task"))) - python_ids):
        with suppress(OSError):  # it has just ended
            yield _thread_name(thread_id)


def _thread_name(thread_id: int) -> str:
    return Path(f"/proc/self/task/{thread_id}/comm").read_text(errors="replace").strip()


def _subprocesses() -> Iterator[str]:
    for child in psutil.Process().children():
        with suppress(psutil.Error):  # it has just exited
            command = " ".join(child.cmdline())
            is_harmless = any(part in command for part in _HARMLESS_SUBPROCESSES)
            if not is_harmless and child.status() != psutil.STATUS_ZOMBIE:
                program = child.name().partition(" ")[0]  # a title can include arguments, and so secrets
                yield f"the subprocess {program!r}"


def _sockets(own_fd: int) -> Iterator[str]:
    inodes = {}
    for fd in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # the descriptor of the listing itself
            if stat.S_ISSOCK((status := os.fstat(fd)).st_mode):
                inodes[fd] = status.st_ino
    # Under systemd, stdout is a socket, and a logging library may have duplicated it.
    expected = {inodes.get(fd) for fd in (0, 1, 2, own_fd)}
    return (_describe_socket(fd) for fd, inode in inodes.items() if inode not in expected)


def _describe_socket(fd: int) -> str:
    for relation, get_address in ("connected", socket.socket.getpeername), ("bound", socket.socket.getsockname):
        with suppress(OSError), socket.socket(fileno=os.dup(fd)) as copy:
            match get_address(copy):
                case (host, port, *_) if port:
                    return f"a socket {relation} to {host} port {port}"
                case str(path) if path:
                    return f"a socket {relation} to {path}"
    return "a socket without an address (an event loop has two)"

"""Finds the threads, connections, databases and subprocesses of this process, which its forks could not use.

A fork has none of its parent's other threads. It shares the sockets and pipes, so it could read an answer that is meant
for a sibling. Everything here is read from the running process, and needs Linux.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from palm.net.client_world import EngineThread
from palm.process.preload.files import KnownFiles, file_hazards
from palm.process.preload.heap import Heap
from palm.process.preload.sockets import socket_hazards
from palm.process.preload.telemetry import is_export_thread

_GRPC = "a gRPC channel or server (after closing it, also delete it and its stubs)"
_ZEROMQ = "an open ZeroMQ context"

_LIBRARY_THREADS = {"event_engine": _GRPC, "grpc": _GRPC, "lifeguard": _GRPC, "ZMQbg": _ZEROMQ}
"""The hazard that a native thread stands for, by the beginning of its name."""

_HARMLESS_THREADS = ("jemalloc_bg_thd", "polars-ooc-clea")
"""A mere import of pandas, pyarrow or Polars starts these. They only clean up, and no call waits for them."""

_HARMLESS_SUBPROCESSES = (".resource_tracker", "multiprocessing.forkserver")
"""Parts of the command lines of `multiprocessing`'s helpers, which outlast a pool and exit with their last user."""

_FILE_LOCKS = ("BaseFileLock", "ReadWriteLock", "SoftReadWriteLock")


def fork_hazards(heap: Heap, known: KnownFiles, own_fds: Collection[int]) -> list[str]:
    """Describe everything that rules out a fork, apart from the sockets `own_fds`."""
    instances_of = heap.instances_of
    if any(engine.is_running for engine in instances_of(EngineThread.__module__, EngineThread.__name__)):
        return ["a connected PALM client"]  # its threads and sockets would only obscure the cause
    hazards = []
    if any(map(_is_open, instances_of("_sqlite3", "Connection"))):
        hazards.append("an open SQLite connection")
    hazards += [*_file_locks(heap), *file_hazards(known)]
    if any(not context.closed for context in instances_of("zmq", "Context")):
        hazards.append(_ZEROMQ)
    # gRPC's threads may not have named themselves yet.
    if any(instances_of("grpc._cython.cygrpc", name) for name in ("Channel", "AioChannel", "Server", "AioServer")):
        hazards.append(_GRPC)
    # An unused pool has no thread or process yet, but already has its pipes.
    pools = instances_of("concurrent.futures.process", "ProcessPoolExecutor")
    if any(getattr(pool, "_result_queue", None) is not None for pool in pools):
        hazards.append("a ProcessPoolExecutor")
    hazards += [*_python_threads(), *_named_native_threads(), *socket_hazards(own_fds), *_subprocesses()]
    if _GRPC in hazards and heap.instances_of("opentelemetry.exporter.otlp.proto.grpc.exporter", "OTLPExporterMixin"):
        hazards.insert(0, "OpenTelemetry's gRPC exporter (set OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf)")
    return list(dict.fromkeys(hazards))


def known_files(heap: Heap) -> KnownFiles:
    logs = [sys.stdout, sys.stderr, *(vars(one).get("stream") for one in heap.instances_of("logging", "StreamHandler"))]
    temporary = [closer.file for closer in heap.instances_of("tempfile", "_TemporaryFileCloser")]
    return KnownFiles(set(_fds_of(logs)), set(_fds_of(temporary)))


def count_unnamed_threads() -> int:
    """Count the native threads that cannot be judged: pyarrow's survive a fork, and others look the same."""
    return list(_native_thread_names()).count(_thread_name(os.getpid()))


def _fds_of(streams: list[Any]) -> Iterator[int]:
    for stream in streams:
        with suppress(AttributeError, OSError, ValueError):  # it is closed, or not a file
            yield stream.fileno()


def _file_locks(heap: Heap) -> Iterator[str]:
    for lock in (lock for name in _FILE_LOCKS for lock in heap.instances_of("filelock", name)):
        # The versions that remember their process refuse to work in another. Earlier ones work unless they are held.
        if hasattr(lock, "_creator_pid") or getattr(lock, "is_locked", False):
            yield (
                f"filelock's {type(lock).__name__} on {lock.lock_file}, which does not work after a fork "
                "(if only the import needs it, delete it with `del`)"
            )


def _is_open(connection: Any) -> bool:
    try:
        connection.total_changes  # noqa: B018  # unlike a query, this works on any thread
    except sys.modules["_sqlite3"].ProgrammingError:
        return False
    return True


def _python_threads() -> Iterator[str]:
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    for ident in sys._current_frames().keys() - {threading.get_ident()}:  # includes those of `_thread`
        if not is_export_thread(names.get(ident, "")):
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

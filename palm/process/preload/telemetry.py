"""The export threads of OpenTelemetry's SDK, which starts them again in a fork, and what they leave in that fork.

In the template, these threads must not run the program's gauge callbacks or exporters, which could open connections.
An export that has already begun can still have a connection or hold a lock. The SDK replaces neither, so the requests
of several workers would get mixed up, or a worker's export would wait forever.
"""

from __future__ import annotations

import gc
import re
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Collection, Iterator
from types import FrameType, MethodType
from typing import Any

_EXPORT_THREAD = re.compile(r"OtelBatch(Span|Log)(Record)?Processor|OtelPeriodicExportingMetricReader")

IDLE_TIMEOUT_S = 5.0
"""How long the template waits for a callback that is running. A supervisor waits twice as long for a fork."""
POLL_INTERVAL_S = 0.005

_LOCKS = (type(threading.Lock()), type(threading.RLock()))

_PACKAGES = frozenset({"opentelemetry", "requests", "urllib3", "queue", "threading"})
_CONTAINERS = (dict, list, tuple, deque, MethodType)
"""Only these types and those of `_PACKAGES` lie between a thread and its connections. Others lead to the program's."""


class Exports:
    """Creating this object stops the collection of metrics in this process, and holds back the spans and logs."""

    def __init__(self) -> None:
        self._unsent: list[tuple[deque[object], list[object]]] = []
        for thread, loop in _export_loops():
            if hasattr(loop.__self__, "collect"):
                _skip_collections(loop.__self__, thread)
            for queue in (value for value in vars(loop.__self__).values() if type(value) is deque):
                self._unsent.append((queue, list(queue)))
                queue.clear()

    def send_unsent(self) -> None:
        """Export the spans and logs of the import from this process. Call this in only one worker."""
        for queue, items in self._unsent:
            queue.extend(items)


def wait_for_idle_exports() -> bool:
    """Wait until no export thread is running the program's code, or is about to. Returns False after a timeout."""
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while not all(_is_idle(thread, loop) for thread, loop in _export_loops()):
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_INTERVAL_S)
    return True


def is_export_thread(name: str) -> bool:
    return bool(_EXPORT_THREAD.fullmatch(name))


def export_fds() -> set[int]:
    """Return the descriptors of the exporters' HTTP connections, including those that are just being opened."""
    variables = list(_export_variables())
    sockets = [*variables, *(found.sock for found in _reachable(variables) if _is_connection(found))]
    return {found.fileno() for found in sockets if issubclass(type(found), socket.socket)}


def reset_exporters() -> None:
    """Close a new worker's copies of the exporters' connections, and free the locks of the template's threads."""
    for found in _reachable(list(_export_variables())):
        if _is_connection(found):
            found.close()
        elif _is_from(type(found), {"opentelemetry"}):
            for value in list(getattr(found, "__dict__", {}).values()):
                if type(value) in _LOCKS:
                    value._at_fork_reinit()


def _export_loops() -> Iterator[tuple[threading.Thread, MethodType]]:
    """Yield each export thread, with the method of a reader or processor that it runs."""
    for thread in threading.enumerate():
        if is_export_thread(thread.name) and isinstance(loop := getattr(thread, "_target", None), MethodType):
            yield thread, loop


def _skip_collections(reader: Any, thread: threading.Thread) -> None:
    collect = reader.collect

    def collect_elsewhere(*arguments: object, **options: object) -> None:
        if threading.current_thread() is not thread:  # each worker has a new one
            collect(*arguments, **options)

    reader.collect = collect_elsewhere


def _is_idle(thread: threading.Thread, loop: MethodType) -> bool:
    """Whether the thread waits for its next round, or is in an OTLP exporter, which can take long if it must retry."""
    modules: list[str] = []  # of the calls that the loop has made, outermost first
    frame = sys._current_frames().get(thread.ident or 0)
    while frame is not None and frame.f_code is not loop.__code__:
        modules.insert(0, frame.f_globals.get("__name__", ""))
        frame = frame.f_back
    outside_sdk = next((name for name in modules if not name.startswith("opentelemetry.sdk.")), "")
    return modules[:1] == ["threading"] or outside_sdk.startswith("opentelemetry.exporter.")


def _export_variables() -> Iterator[Any]:
    """Yield the local variables of the export threads, which include their exporters' owners."""
    frames = sys._current_frames()
    for thread in threading.enumerate():
        frame: FrameType | None = frames.get(thread.ident or 0) if is_export_thread(thread.name) else None
        while frame is not None:
            yield from list(frame.f_locals.values())
            frame = frame.f_back


def _reachable(roots: list[Any]) -> list[Any]:
    """Follow references, because the SDK's attributes are private and differ between versions."""
    pending, seen = list(roots), {}
    while pending:
        if id(found := pending.pop()) not in seen:
            seen[id(found)] = found
            if issubclass(type(found), _CONTAINERS) or _is_from(type(found), _PACKAGES):
                pending += gc.get_referents(found)
    return list(seen.values())


def _is_connection(found: object) -> bool:
    return issubclass(type(found), getattr(sys.modules.get("http.client"), "HTTPConnection", ()))


def _is_from(kind: type, packages: Collection[str]) -> bool:
    return any(str(base.__module__).partition(".")[0] in packages for base in kind.__mro__)

"""The export threads of OpenTelemetry's SDK, which starts them again in a fork, and what they leave in that fork.

The template's threads keep exporting, so they can have a connection or hold a lock at any time. The SDK replaces
neither. The requests of several workers would get mixed up, or a worker's export would wait forever.
"""

from __future__ import annotations

import gc
import re
import socket
import sys
import threading
from collections import deque
from collections.abc import Collection, Iterator
from types import FrameType, MethodType
from typing import Any

_EXPORT_THREAD = re.compile(r"OtelBatch(Span|Log)(Record)?Processor|OtelPeriodicExportingMetricReader")

_LOCKS = (type(threading.Lock()), type(threading.RLock()))

_PACKAGES = frozenset({"opentelemetry", "requests", "urllib3", "queue", "threading"})
_CONTAINERS = (dict, list, tuple, deque, MethodType)
"""Only these types and those of `_PACKAGES` lie between a thread and its connections. Others lead to the program's."""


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

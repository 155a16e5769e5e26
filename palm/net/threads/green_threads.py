"""Detects whether gevent or eventlet has monkey-patched threads or their queues, which would make PALM hang.

This module does not import gevent or eventlet.
"""

from __future__ import annotations

import queue
import sys
from typing import Any

from palm.errors import BadRequest

_GEVENT_CLIENT_PATCH = "gevent.monkey.patch_all(thread=False, select=False, queue=False)"
_GEVENT_SERVER_PATCH = (
    "gevent.monkey.patch_all(thread=False, select=False, queue=False, subprocess=False, os=False, signal=False)"
)
"""The last three are for workers and child processes, which PALM starts and awaits outside the main thread."""


def server_refusal() -> BadRequest | None:
    """Like `refusal`, for a server or its supervisor, which also need thread pools."""
    if (error := refusal(_GEVENT_SERVER_PATCH)) is not None:
        return error
    # Since 25.4, gevent patches in a queue on which a real thread cannot wait. That kills the threads of every
    # `ThreadPoolExecutor`, including asyncio's. Earlier versions patch in one of Python's own, which works.
    if queue.SimpleQueue.__module__.startswith("gevent."):
        return BadRequest(
            "a PALM server needs queues that work between threads, and gevent has replaced them: "
            f"patch with {_GEVENT_SERVER_PATCH}"
        )
    return None


def refusal(gevent_patch: str = _GEVENT_CLIENT_PATCH) -> BadRequest | None:
    """Return an error that explains how to fix the setup if gevent or eventlet has patched threads, and None
    otherwise.
    """
    gevent: Any = sys.modules.get("gevent.monkey")  # optional, and of any version
    if gevent is not None and (gevent.is_module_patched("threading") or gevent.is_module_patched("select")):
        return _error_for("gevent", gevent_patch)
    eventlet: Any = sys.modules.get("eventlet.patcher")  # optional, and of any version
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        return _error_for("eventlet", "eventlet.monkey_patch(thread=False)")
    return None


def _error_for(library: str, patch: str) -> BadRequest:
    return BadRequest(
        f"PALM needs real threads, and {library} has replaced them: patch with {patch}, "
        "or run this program with threads (gunicorn -k gthread, celery -P threads)"
    )

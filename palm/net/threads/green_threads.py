"""Detects gevent or eventlet monkey-patching of threads, which would starve PALM's event loop.

Neither library is imported here.
"""

from __future__ import annotations

import sys
from typing import Any

from palm.errors import BadRequest


def refusal() -> BadRequest | None:
    """Return an error that explains the fix, or None if threads are not patched."""
    gevent: Any = sys.modules.get("gevent.monkey")  # optional, and of any version
    if gevent is not None and (gevent.is_module_patched("threading") or gevent.is_module_patched("select")):
        return _instead("gevent", "gevent.monkey.patch_all(thread=False, select=False)")
    eventlet: Any = sys.modules.get("eventlet.patcher")  # optional, and of any version
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        return _instead("eventlet", "eventlet.monkey_patch(thread=False)")
    return None


def _instead(library: str, patch: str) -> BadRequest:
    return BadRequest(
        f"PALM needs real threads, and {library} has replaced them: patch with {patch}, "
        "or run this program with threads (gunicorn -k gthread, celery -P threads)"
    )

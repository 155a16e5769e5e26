"""Detects whether gevent or eventlet has monkey-patched threads, which would keep PALM's event loop from running.

This module does not import gevent or eventlet.
"""

from __future__ import annotations

import sys
from typing import Any

from palm.errors import BadRequest


def refusal() -> BadRequest | None:
    """Return an error that explains how to fix the setup if gevent or eventlet has patched threads, and None
    otherwise.
    """
    gevent: Any = sys.modules.get("gevent.monkey")  # optional, and of any version
    if gevent is not None and (gevent.is_module_patched("threading") or gevent.is_module_patched("select")):
        return _error_for("gevent", "gevent.monkey.patch_all(thread=False, select=False)")
    eventlet: Any = sys.modules.get("eventlet.patcher")  # optional, and of any version
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        return _error_for("eventlet", "eventlet.monkey_patch(thread=False)")
    return None


def _error_for(library: str, patch: str) -> BadRequest:
    return BadRequest(
        f"PALM needs real threads, and {library} has replaced them: patch with {patch}, "
        "or run this program with threads (gunicorn -k gthread, celery -P threads)"
    )

"""Notices if gevent or eventlet have replaced Python's threads, as PALM's event loop would then never get its turn.
Neither is imported for this."""

from __future__ import annotations

import sys
from typing import Any

from palm.errors import BadRequest


def refusal() -> BadRequest | None:
    """The error that says what to do instead. None if threads are real."""
    gevent: Any = sys.modules.get("gevent.monkey")  # a user's library, of whichever version
    if gevent is not None and (gevent.is_module_patched("threading") or gevent.is_module_patched("select")):
        return _instead("gevent", "gevent.monkey.patch_all(thread=False, select=False)")
    eventlet: Any = sys.modules.get("eventlet.patcher")  # as above
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        return _instead("eventlet", "eventlet.monkey_patch(thread=False)")
    return None


def _instead(library: str, patch: str) -> BadRequest:
    return BadRequest(
        f"PALM needs real threads, and {library} has replaced them: patch with {patch}, "
        "or run this program with threads (gunicorn -k gthread, celery -P threads)"
    )

"""Recognizes the requests that only refresh their session or token, which in some applications every request does.

Such requests race in the same way if they use that table from the same call stacks, as those of a middleware or of
authentication. A view that uses the table itself has a stack of its own, and so gets its own replay.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from traceback import walk_stack

from palm.sim.libraries.django import sessions
from palm.testing.suite_check.recording.requests import Request

_SESSION_TABLE = r"\w*(?:session|token)s?\b"
_USES_SESSION = re.compile(rf"""(?i)\b(?:FROM|JOIN|UPDATE)\s+(?:\S+\.)?["`]?{_SESSION_TABLE}""")
_VALUE = re.compile(r"'[^']*'|\b\d+\b|\bNULL\b")


def note_statement(request: Request, sql: str) -> None:
    # Django loads a session wherever it is first used, and always in the same way. Its changes have their own hook.
    is_lazy_load = sql.startswith(f'SELECT "{sessions.TABLE}".')
    if not is_lazy_load and _USES_SESSION.search(sql):
        note_use(request, _VALUE.sub("?", sql))


def note_use(request: Request | None, action: str) -> None:
    """Add the caller's stack to the request's uses of its session."""
    if request is None or request.is_asgi:
        return
    lines = []
    for frame, line in walk_stack(sys._getframe()):
        code = frame.f_code
        lines.append((code.co_filename, line))
        if code.co_name in ("__call__", "wsgi_app") and code.co_varnames[1:2] == ("environ",):
            request.session_uses.add(f"{action} {lines}")
            return
    request.session_uses.add(request.kind)  # in another thread, the stack does not tell who has asked


def replay_key(requests: Sequence[Request]) -> str:
    """Return a text that is equal for replays that differ only in the endpoint of a refresh, or "" if there is none."""
    if not any(map(_is_refresh, requests)):
        return ""
    return str(
        [
            (request.is_refused, sorted(request.session_uses)) if _is_refresh(request) else request.kind
            for request in requests
        ]
    )


def _is_refresh(request: Request) -> bool:
    if not request.session_uses or not request.writes or not (request.has_safe_method or request.is_refused):
        return False
    return all(write.verb == "UPDATE" and re.match(_SESSION_TABLE, write.table) for write in request.writes)

"""Hides the values that error texts quote from clients that have only the read token.

Errors quote keys, cells and results to help the owner of the data, and stored ones may quote whole payloads. This
concerns application errors and PALM's own, because `palm.gateway.concealment` has removed the texts of the others.
"""

from __future__ import annotations

import re
from typing import Any

from aiohttp import web

from palm.gateway.guard import granted_scopes
from palm.gateway.tokens import Scope

_ERROR_FIELDS = frozenset({"error", "journal_error", "detail", "text", "evidence", "cause"})

MAX_PROGRESS_DEPTH = 16

_NAMED = "function|server|class|argument|parameter|column|field|table|topic|task|job|middleware|store[ ]of"

_QUOTED = re.compile(
    rf"""
    (?P<name>\b(?:{_NAMED})[ ](?:'[^'\n]*'|"[^"\n]*"))
    | (?<!\w) b? (?: '(?:\\.|[^'\\\n])*'? | "(?:\\.|[^"\\\n])*"? )  # a literal, which may have been cut short
    | (?<=input_value=).*  # pydantic
    | (?<=\)=\().* | (?<=Failing[ ]row[ ]contains[ ]).*  # PostgreSQL
    | (?<=the[ ]result[ ])[-\d\[{{].*
    """,
    re.VERBOSE,
)


def visible_to(request: web.Request, value: Any) -> Any:
    """Return a JSON value as the request's token may see it."""
    return redact(value) if granted_scopes(request) == Scope.READ else value


def redact(value: Any, field: str = "") -> Any:
    """Return a copy of a JSON value in whose error texts each quoted value, except a name, is replaced with "…". So
    is each text in a task's progress and in an application error's details.
    """
    if field in ("progress", "details"):
        return _without_texts(value, MAX_PROGRESS_DEPTH)
    if isinstance(value, dict):
        redacted = {name: redact(item, name) for name, item in value.items()}
        if "is_calls" in value:  # a job, whose progress is PALM's own sentence with its counts
            redacted["progress"] = value["progress"]
        return redacted
    if isinstance(value, list):
        return [redact(item, field) for item in value]
    if isinstance(value, str) and field in _ERROR_FIELDS:
        return _QUOTED.sub(lambda match: match["name"] or "…", value)
    return value


def _without_texts(value: Any, depth: int) -> Any:
    if isinstance(value, str) or not depth:
        return "…"
    if isinstance(value, dict):
        return {name: _without_texts(item, depth - 1) for name, item in value.items()}
    if isinstance(value, list):
        return [_without_texts(item, depth - 1) for item in value]
    return value

"""Validation of server, function, namespace and client names. All of them follow the same rule."""

from __future__ import annotations

import re

from palm.errors import BadName

MAX_NAME_LENGTH = 128
BUILT_IN = frozenset({"_ping", "_stats", "_log_query"})
"""Functions that every server has. They are not included in its list of functions."""

_NAME = re.compile(r"[A-Za-z0-9_-]{1,128}")


def is_name(text: object) -> bool:
    return isinstance(text, str) and _NAME.fullmatch(text) is not None


def check_name(what: str, text: object) -> str:
    """Return `text` if it is a valid name. Otherwise raise `BadName`, using `what` to describe it."""
    if not isinstance(text, str) or _NAME.fullmatch(text) is None:
        raise BadName(f"{what} {text!r:.200} is not a name: 1 to {MAX_NAME_LENGTH} ASCII letters, digits, '_' and '-'")
    return text

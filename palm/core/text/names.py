"""Validation of server, function, namespace and client names. A valid name consists of 1 to 128 ASCII letters, digits,
underscores and hyphens.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Container

from palm.errors import BadName

MAX_NAME_LENGTH = 128
BUILT_IN = frozenset({"_ping", "_stats", "_log_query"})
"""The names of the built-in functions that every server has. Built-in functions are not included in the list of
functions that a server publishes.
"""
SPLIT = "_split"
"""The function that runs a split of a direct job. An instance with `--allow-files` has it, but does not list it."""
SHIPPED = "_shipped"
"""The function that runs a split of a shipped job. It never opens the instance's own files, and is not listed."""
SPLITS = (SPLIT, SHIPPED)
SCHEMAS_REQUEST = b"schemas"
"""The payload that makes `_stats` return the JSON schemas of the server's functions. Older releases ignore this
payload, and their answer has no `schemas` key.
"""

_NAME = re.compile(r"[A-Za-z0-9_-]{1,128}")


def is_name(text: object) -> bool:
    return isinstance(text, str) and _NAME.fullmatch(text) is not None


def name_digest(name: str) -> int:
    """Return a number with which a caller can recognize a name that it already knows."""
    return zlib.crc32(name.encode())


def rpc_hint(function: str, undecorated: Container[int]) -> str:
    """Return the part of a `NoSuchFunction` error that names `@palm.rpc`, or "" if the decorator would not help."""
    return ": add @palm.rpc to that method to serve it" if name_digest(function) in undecorated else ""


def check_name(kind: str, text: object) -> str:
    """Return `text` if it is a valid name, and otherwise raise `BadName`. `kind` says in the error message which kind
    of name was expected.
    """
    if not isinstance(text, str) or _NAME.fullmatch(text) is None:
        raise BadName(
            f"{kind} {text!r:.200} is not a name: use 1 to {MAX_NAME_LENGTH} ASCII letters, digits, '_' and '-'"
        )
    return text

"""Hides passwords in error messages, which quote arguments and often end up in a log."""

from __future__ import annotations

import re

_IN_URL = re.compile(
    r"""
    ( :/+ [^\s/:\[]* : )  # the user; a URL that was read as a path has only one slash
    (?: \S+ (?=@)         # up to the last @, because the password may have an unescaped one
      | [^\s/]{20,}       # too long for a port, so the message was cut before the @
    )
    """,
    re.VERBOSE,
)
_AS_PARAMETER = re.compile(r"(password\s*=\s*)(?:'[^']*'|[^\s&]+)", re.IGNORECASE)


def hide_passwords(text: str) -> str:
    """Replace the passwords of URLs and of PostgreSQL connection strings with asterisks."""
    return _AS_PARAMETER.sub(r"\1***", _IN_URL.sub(r"\1***", text))

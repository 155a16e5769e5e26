"""Hides passwords in error messages, which quote arguments and often end up in a log."""

from __future__ import annotations

import re
import sys

_IN_URL = re.compile(
    r"""
    (?<!\w)
    (?! https?://[^\s/:]*:\d+[/,"] )           # a web address with a port is left alone, even if its path has an @
    (?! (?:\d\dT)? \d\d:\d\d )                 # so is a time of day: scanning on from each would take quadratic time
    ( \w* :/+ [^\s/:\["]* :                    # the user; a URL that was read as a path has only one slash
      | \w+ : (?= [^\s/]+ @ [\w.-]+ : \d{4} )  # or that of an etcd endpoint, which has a port but no scheme
    )
    (?: \S+ (?=@)                              # up to the last @, because the password may have an unescaped one
      | [^\s/]{20,}                            # too long for a port, so the message was cut before the @
    )
    """,
    re.VERBOSE,
)
_AS_PARAMETER = re.compile(r"(password\s*=\s*|-password (?!\(did ))(?:'[^']*'|[^\s&]+)", re.IGNORECASE)
"""Matches in a PostgreSQL connection string, and after an option such as `--password`, which PALM does not have."""
_WITH_SPACE = re.compile(
    r"""
    (?: --[\w-]+= )?
    (?: \w+ :// [^\s/:]* (?! :\d+/ )           # the user of a URL, and not its host
      | \w+ (?= :[^/] .* :\d+ $ )              # or that of an etcd endpoint
    )
    ( : .* [ ] .* @ )
    """,
    re.VERBOSE,
)
"""Matches an argument of the command. In a message, such a password cannot be told from the words after a URL."""


def hide_passwords(text: str) -> str:
    """Replace the passwords of URLs, endpoints and connection strings with asterisks."""
    for argument in sys.argv[1:]:
        if found := _WITH_SPACE.match(argument):
            text = text.replace(found[1], ":***@")
    return _AS_PARAMETER.sub(r"\1***", _IN_URL.sub(r"\1***", text))

"""The command lines that start servers in other languages."""

from __future__ import annotations

import os
import shlex

from palm.errors import BadRequest

EXEC = "exec:"
"""The prefix of a command."""

STARTERS = {".jar": ("java", "-jar"), ".js": ("node",), ".mjs": ("node",), ".cjs": ("node",)}
"""By file ending: the command that runs such a file."""


def starter_of(name: str) -> tuple[str, ...]:
    """The command for that file; empty for Python files, and for commands."""
    return () if name.startswith(EXEC) else STARTERS.get(os.path.splitext(name)[1], ())


def command_in(text: str) -> tuple[str, ...]:
    """The words after `exec:`; empty if `text` does not begin with that. BadRequest if it cannot be parsed."""
    if not text.startswith(EXEC):
        return ()
    try:
        words = shlex.split(text.removeprefix(EXEC))
    except ValueError as error:
        raise BadRequest(f"{text!r} cannot be read: {error}") from error
    if not words:
        raise BadRequest(f"{text!r} names no program: write it behind, as in 'exec: node words.js'")
    return tuple(words)

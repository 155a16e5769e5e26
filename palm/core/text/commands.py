"""Parses the command lines that start servers written in other languages."""

from __future__ import annotations

import os
import shlex

from palm.errors import BadRequest

EXEC = "exec:"
"""The prefix that marks a server argument as a command line."""

LAUNCHERS = {".jar": ("java", "-jar"), ".js": ("node",), ".mjs": ("node",), ".cjs": ("node",)}
"""For each file extension, the command that runs a server file of that type."""


def launcher_for(name: str) -> tuple[str, ...]:
    """Return the command that runs this file, or an empty tuple for a Python file or an `exec:` command."""
    return () if name.startswith(EXEC) else LAUNCHERS.get(os.path.splitext(name)[1], ())


def parse_exec_command(text: str) -> tuple[str, ...]:
    """Split a string of the form `exec: COMMAND` into a list of arguments, as a shell would. Return an empty tuple if
    `text` does not start with `exec:`.

    Raises `BadRequest` if the command is empty or cannot be parsed.
    """
    if not text.startswith(EXEC):
        return ()
    try:
        arguments = shlex.split(text.removeprefix(EXEC))
    except ValueError as error:
        raise BadRequest(f"cannot parse {text!r}: {error}") from error
    if not arguments:
        raise BadRequest(f"{text!r} names no program: add the command after the prefix, as in 'exec: node words.js'")
    return tuple(arguments)

"""Builds the commands that alerts and messages suggest, so that an operator can paste them into a shell."""

from __future__ import annotations

import shlex


def palm_command(words: str, namespace: str, *arguments: str, **options: str) -> str:
    """Return a quoted command for the namespace. `words` is its fixed beginning, such as "tasks replay --all"."""
    if namespace != "palm":
        options["namespace"] = namespace
    command = ["palm", *words.split()]
    for option, value in options.items():
        command += [f"--{option}={value}"] if value.startswith("-") else [f"--{option}", value]
    if any(argument.startswith("-") for argument in arguments):
        command.append("--")
    return shlex.join([*command, *arguments])

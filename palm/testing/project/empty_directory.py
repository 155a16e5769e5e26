"""Explains the failures that the empty working directory of `palm check` and `PalmMachine` may have caused."""

from __future__ import annotations

import os
from pathlib import Path

_EMPTY = "The working directory is an empty temporary folder"


def empty_directory_hint(error: BaseException, project: Path) -> str:
    """Return advice for a server that has failed to import or start, or "". `project` is the user's own directory."""
    causes = _with_causes(error)
    if any(isinstance(cause, SyntaxError | ModuleNotFoundError) for cause in causes[:2]):
        return ""
    for file in filter(None, map(_missing_relative_file, causes)):
        remedy = "open it by an absolute path, for example one that is built from `__file__`"
        if file == ".env":  # it may name production
            remedy = "make that file optional, and set test values as environment variables of this command"
        return f"{_EMPTY}, which has no {file}: {remedy}."
    if (project / ".env").is_file():
        return (
            f"{_EMPTY}, so the project's .env, which may name production, is not there. If a setting is missing, "
            "set a test value as an environment variable of this command, as in `export NAME=value`."
        )
    return ""


def _with_causes(error: BaseException | None) -> list[BaseException]:
    causes: list[BaseException] = []
    while error is not None and error not in causes:
        causes.append(error)
        error = error.__cause__ or error.__context__
    return causes


def _missing_relative_file(error: BaseException) -> str:
    """Return the name of a file that was sought in the working directory, also through `Path.cwd()`, or else ""."""
    if not isinstance(error, FileNotFoundError) or not isinstance(error.filename, str | bytes | os.PathLike):
        return ""
    path = Path(os.fsdecode(error.filename)).absolute()
    return str(path.relative_to(Path.cwd())) if path.is_relative_to(Path.cwd()) else ""

"""Records how this `palm run` was started, so that a supervisor can start it again with the latest code.

Deployments often switch a `current` symlink to a new release. This module keeps every path as the user wrote it,
without resolving symlinks, so that a restart follows each symlink to its new target.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace


@dataclass(frozen=True, slots=True)
class Launch:
    """A command line, with its working directory ("" to inherit it) and environment."""

    command: tuple[str, ...]
    folder: str
    environment: Mapping[str, str] = field(repr=False)

    def with_arguments(self, *arguments: str) -> Launch:
        return replace(self, command=(*self.command, *arguments))

    def without_arguments(self, *arguments: str) -> Launch:
        command = list(self.command)
        for argument in arguments:
            del command[command.index(argument, 1)]
        return replace(self, command=tuple(command))

    def with_defaults(self, variables: Mapping[str, str]) -> Launch:
        """Return a copy of this command with `variables` added to its environment. Variables that are already set keep
        their values.
        """
        return replace(self, environment={**variables, **self.environment})


def own_launch(folder: str) -> Launch:
    """Return the command line, directory and environment of this process, which started in `folder`.

    If possible, call this function before the user's program runs. The user's program may load settings into
    `os.environ`. If this function is called after that, restarted workers inherit those old settings, which then
    override the settings of a newly deployed version.
    """
    return Launch(_own_command(), _unresolved(folder), dict(os.environ))


def _own_command() -> tuple[str, ...]:
    interpreter, *arguments = sys.orig_argv
    script = arguments[0] if arguments else ""
    if os.path.basename(script) == "palm" and os.path.isfile(script) and os.access(script, os.X_OK):
        # Run the `palm` script itself, so that its shebang line selects the interpreter. A newly deployed version may
        # have its own virtual environment.
        return (script if os.sep in script else os.path.join(os.curdir, script), *arguments[1:])
    return (interpreter if os.sep in interpreter else sys.executable, *arguments)


def _unresolved(folder: str) -> str:
    """Return the working directory as the shell's `PWD` names it, with symlinks unresolved. `os.getcwd()` only gives
    the resolved path.
    """
    shell_folder = os.environ.get("PWD", "")
    try:
        return shell_folder if os.path.isabs(shell_folder) and os.path.samefile(shell_folder, folder) else folder
    except OSError:
        return folder

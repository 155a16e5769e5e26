"""Reports reads of the run's files as effects, so that another process can act between `exists` and `open`.

Only `palm check` does this. The replay tokens of `explore` count the changes to files, and must stay valid. `files.py`
reports a few reads for `serve_web(realistic=True)`.
"""

from __future__ import annotations

import builtins
import io
import os
import sys
import traceback
from collections.abc import Callable
from functools import partial
from typing import Any

from palm.sim.user_code import effects
from palm.sim.user_code.filesystem.run_folder import name_in_run_folder
from palm.sim.user_code.origin import current_message
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.user_files import is_library, is_palm_file, is_user_file

are_reported = False


def install(patches: Patches) -> None:
    if not are_reported:
        return
    for name in ("stat", "access", "listdir", "scandir"):
        patches.wrap(os, name, partial(_reporting, name))
    patches.set(os, "supports_follow_symlinks", {*os.supports_follow_symlinks, os.stat})  # `shutil` looks it up there
    patches.wrap(io, "open", _reporting_open)
    patches.set(builtins, "open", io.open)


def _reporting_open(real: Callable[..., Any]) -> Callable[..., Any]:
    read = _reporting("read", real)

    def open(file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        return (read if set(mode).isdisjoint("wax+") else real)(file, mode, *args, **options)

    return open


def _reporting(operation: str, real: Callable[..., Any]) -> Callable[..., Any]:
    def read(path: Any = ".", *args: Any, **options: Any) -> Any:
        name = _reported_name(path)
        if name is None:
            return real(path, *args, **options)
        with effects.effect("file", f"{operation} {name or '.'}", writes=False, takes_time=True):
            return real(path, *args, **options)

    return read


def _reported_name(path: Any) -> str | None:
    """Return the name of a file of the run, if a call reads it. The simulator's own reads do not count."""
    if effects.current_process() is None or current_message() is None:
        return None
    if not isinstance(path, str | bytes | os.PathLike):
        return None
    name = name_in_run_folder(os.path.join(os.path.abspath(os.fsdecode(path)), ""))
    for frame, _ in traceback.walk_stack(sys._getframe()) if name is not None else ():
        file = frame.f_globals.get("__file__") or "<none>"
        if is_user_file(file) or is_library(file):
            return name and name.rstrip(os.sep)
        if is_palm_file(file) and file != __file__:
            break
    return None

"""Provides each simulation with an empty temporary directory for the files that user code creates."""

from __future__ import annotations

import os
import shutil
import tempfile
import weakref
from pathlib import Path

from palm.sim.user_code import direct_writes

_folders: set[str] = set()


def create_run_folder(owner: object) -> Path:
    """Create an empty directory that is removed when `owner` is garbage collected."""
    folder = os.path.realpath(tempfile.mkdtemp(prefix="palm-run-"))
    _folders.add(folder)
    weakref.finalize(owner, _remove, folder, os.getpid())
    return Path(folder)


def name_in_run_folder(path: str) -> str | None:
    """If `path` is inside a simulation's temporary directory, return `path` relative to that directory. Otherwise
    return None.
    """
    start = path.find("palm-run-")
    end = path.find(os.sep, start)
    return path[end + 1 :] if start >= 0 and path[:end] in _folders else None


def _remove(folder: str, pid: int) -> None:
    _folders.discard(folder)
    if os.getpid() == pid:  # a forked child must leave its parent's files
        with direct_writes.ignored():  # the garbage collector may do this during a later test
            shutil.rmtree(folder, ignore_errors=True)

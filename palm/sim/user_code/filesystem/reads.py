"""Reports a server's reads of files as effects, so that another process can act between `exists` and `open`.

Only a file that can change is worth a step. Templates and configuration would use up a search's budget, and since
libraries cache them, the first run would have other steps than the later ones.
"""

from __future__ import annotations

import builtins
import io
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from types import FrameType
from typing import Any, Self

from palm.sim.user_code import effects
from palm.sim.user_code.filesystem.run_folder import name_in_run_folder
from palm.sim.user_code.origin import SourceLine, current_origin, is_importing
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.user_files import is_library, is_palm_file, is_user_file

MAX_READS = 5_000
"""How many reads of one run are effects. This leaves three quarters of a timeline for the other steps."""
MAX_INPUT_READS = 20
"""The same for one line's reads of files that no simulated process has changed. A test may prepare thousands."""
MAX_REPEATS = 10
"""How often one line of one call reports an unchanged file again. A loop may poll it, or open it for each piece."""

_LISTINGS = ("listdir", "scandir")
_CAPABILITIES = ("supports_dir_fd", "supports_effective_ids", "supports_fd", "supports_follow_symlinks")
_IGNORED_READERS = ("importlib", "linecache", "logging")
"""These packages read files for the interpreter, keep caches between runs, and may hold real locks."""


class FileReads:
    """Decides which reads of one simulation are effects. Only the most recently started one is active.

    A file is identified by its name in the run's folder, which is the same in every run, or else by its real path.

    Attributes:
        are_steps: Whether any read is an effect. This costs CPU time and shifts the clock, so only a simulation that
            looks for races sets it.
        take_time: Whether a read that is an effect takes time. In a scenario, tracing must not change the run.
    """

    active: FileReads | None = None
    OPERATIONS = ("read ", "stat ", "access ", "listdir ", "scandir ")
    """The beginnings of the descriptions of the effects."""

    def __init__(self) -> None:
        self.are_steps, self.take_time = False, True
        self._changes = Counter[str]()
        """How often simulated processes have changed each file, and each folder's entries."""
        self._expected_names: set[str] = set()
        self._changed_by_test: set[str] = set()
        self._unreported: set[str] = set()
        self._beyond_limit: set[str] = set()
        self._repeats = Counter[tuple[object, ...]]()
        self._input_reads = Counter[SourceLine | None]()
        self._reads = 0

    def __enter__(self) -> None:
        FileReads.active = self

    def __exit__(self, *raised: object) -> None:
        if FileReads.active is self:
            FileReads.active = None

    @property
    def missed_names(self) -> set[str]:
        """The base names of the files that a process changed only after a read, which was therefore not reported."""
        return set(map(_base_name, self._unreported & self._changes.keys()))

    @property
    def file_beyond_limit(self) -> str:
        """A file that a process has changed, and that was read after `MAX_READS` other reads. It is usually empty."""
        return min(self._beyond_limit & self._changes.keys(), default="")

    def expect_changes(self, names: Iterable[str]) -> None:
        """Also report the reads of an earlier run's `missed_names`. They take no time, so the run stays the same.

        Only base names are compared, because a fixture such as `tmp_path` has another folder in each run.
        """
        self._expected_names.update(names)

    def note_change(self, path: str) -> None:
        self._changes.update(_affected_by_change(path))

    def note_change_by_test(self, path: str) -> None:
        self._changed_by_test.update(_affected_by_change(path))

    def step_for(self, operation: str, path: str) -> AbstractContextManager[object] | None:
        """Count a read of the current server, and return its effect if it is one."""
        real_path = os.path.realpath(path)
        name = _name_in_run(real_path)
        file = _listing_of(name or real_path) if operation in _LISTINGS else name or real_path
        message, line = current_origin()
        is_changed = file in self._changes
        is_prepared = message is not None and (name is not None or file in self._changed_by_test)
        is_input = not is_changed and is_prepared and self._input_reads[line] < MAX_INPUT_READS
        if not (is_changed or is_input or _base_name(file) in self._expected_names):
            self._unreported.add(file)
            return None
        if self._reads >= MAX_READS:
            self._beyond_limit.add(file)
            return None
        call = message and (message.header.job, message.sequence)
        read = effects.current_process(), call, line, operation, file, self._changes[file]
        if self._repeats[read] >= MAX_REPEATS:
            return None
        self._repeats[read] += 1
        self._reads += 1
        self._input_reads[line] += is_input
        takes_time = self.take_time and (is_changed or is_input)
        return effects.effect("file", f"{operation} {name or path}", writes=False, takes_time=takes_time)


def install(patches: Patches) -> None:
    for name in ("stat", "access", *_LISTINGS):
        real = getattr(os, name)
        patches.wrap(os, name, partial(_reporting, name))
        for capability in _CAPABILITIES:  # `shutil` looks the functions up there
            if real in (functions := getattr(os, capability)):
                patches.set(os, capability, {*functions, getattr(os, name)})
    patches.wrap(io, "open", _reporting_open)
    patches.set(builtins, "open", io.open)


def _reporting_open(real: Callable[..., Any]) -> Callable[..., Any]:
    def open(file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        step = _step_for("read", file) if set(mode).isdisjoint("wax+") else None
        if step is None:
            return real(file, mode, *args, **options)
        with step:
            return real(file, mode, *args, **options)

    return open


def _reporting(operation: str, real: Callable[..., Any]) -> Callable[..., Any]:
    def read(*args: Any, **options: Any) -> Any:
        path = args[0] if args else options.get("path", os.curdir)
        step = _step_for(operation, path) if options.get("dir_fd") is None else None
        if step is None:
            return real(*args, **options)
        with step:
            result = real(*args, **options)
            return _ScannedFolder(result) if operation == "scandir" else result

    return read


class _ScannedFolder:
    """A result of `os.scandir` that has read its entries at once, as the C library does for all but large folders.

    A delay after the step therefore leaves them stale.
    """

    def __init__(self, entries: Any) -> None:
        with entries:
            self._entries: Iterator[Any] = iter(list(entries))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())


def _step_for(operation: str, path: Any) -> AbstractContextManager[object] | None:
    if FileReads.active is None or not FileReads.active.are_steps:
        return None
    process = effects.current_process()
    if process is None or not process.state.is_server:
        return None
    if not isinstance(path, str | bytes | os.PathLike) or not _is_asked_by_user() or is_importing():
        return None
    text = os.fsdecode(path)
    return FileReads.active.step_for(operation, text) if text and "\0" not in text else None


def _is_asked_by_user() -> bool:
    """Whether the user's code or a library has asked for the read, perhaps through the standard library."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        file = frame.f_globals.get("__file__") or "<none>"
        if is_user_file(file) or is_library(file):
            return True
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package in _IGNORED_READERS or (is_palm_file(file) and file != __file__):
            break
        frame = frame.f_back
    return False


def _name_in_run(real_path: str) -> str | None:
    name = name_in_run_folder(os.path.join(real_path, ""))
    return None if name is None else name.rstrip(os.sep) or os.curdir


def _base_name(file: str) -> str:
    return os.path.basename(file.rstrip(os.sep))


def _listing_of(folder: str) -> str:
    return os.path.join(folder, "")


def _affected_by_change(path: str) -> tuple[str, str, str]:
    """Return the file, its own listing in case it is a folder, and the listing that includes it."""
    real_path, parent = os.path.realpath(path), os.path.realpath(os.path.dirname(path))
    file = _name_in_run(real_path) or real_path
    return file, _listing_of(file), _listing_of(_name_in_run(parent) or parent)

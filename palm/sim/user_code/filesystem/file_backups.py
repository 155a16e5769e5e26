"""Restores the files that user code changed, so that every simulation starts with the same files."""

from __future__ import annotations

import fcntl
import filecmp
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from palm.sim.user_code.environment import outside_user_code

_CACHES = os.path.join(os.path.expanduser("~"), ".cache", "")
_PREFIX = "palm-backup-"
_open: list[_UndoLog] = []


@contextmanager
def files_restored(lock: Path | None = None) -> Iterator[None]:
    """Undo, at the end of the block, the changes that simulated processes made to files and SQLite databases.

    `lock` is the path of an existing file that serves as a lock. The lock is held from the first change to any file
    until the end of the block. If simulations in other OS processes use the same lock file, they wait for the lock
    before they change any files.
    """
    with ExitStack() as cleanup:
        undo_log = _UndoLog(cleanup, lock)
        _open.append(undo_log)
        try:
            yield
        finally:
            _open.remove(undo_log)
            undo_log.restore()


def before_change(path: str) -> None:
    """Back up the absolute path `path` before user code creates, changes or removes it."""
    if _open and not path.startswith(("/dev/", "/proc/", _CACHES)) and "__pycache__" not in path:
        with outside_user_code():
            _open[-1].save(Path(path))


def before_rename(source: str, target: str) -> None:
    """Record that user code renames a directory, so that the rename is undone after the simulation.

    The caller must first call `before_change` for both the source and the target.
    """
    if _open and os.path.isdir(source) and not os.path.islink(source):
        _open[-1].save_move(Path(source), Path(target))


def is_backup(path: str) -> bool:
    return f"{os.sep}{_PREFIX}" in path


def is_restored(path: str) -> bool:
    """Whether the file will be restored at the end of the run."""
    return bool(_open) and _open[-1].covers(Path(path))


class _UndoLog:
    """A log of how to undo the file changes made by user code.

    Undoing the changes never removes a directory that existed before the simulation.
    """

    def __init__(self, cleanup: ExitStack, lock: Path | None) -> None:
        self._cleanup = cleanup
        self._lock = lock
        self._backups: Path | None = None
        self._existed: dict[Path, bool] = {}
        self._undo: list[Callable[[], object]] = []

    def covers(self, path: Path) -> bool:
        return path in self._existed or any(self._existed.get(parent) is False for parent in path.parents)

    def save(self, path: Path) -> None:
        if self.covers(path):
            return
        if self._lock is not None and self._lock.is_file():
            fcntl.flock(self._cleanup.enter_context(self._lock.open("rb")), fcntl.LOCK_EX)
        self._lock = None
        self._existed[path] = os.path.lexists(path)
        if not self._existed[path]:
            self._undo.append(partial(_remove, path))
        elif path.is_symlink() or path.is_file():
            if self._backups is None:
                self._backups = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix=_PREFIX)))
            backup = shutil.copy2(path, self._backups / str(len(self._undo)), follow_symlinks=False)
            self._undo.append(partial(_restore_file, Path(backup), path))
        elif path.is_dir():
            self._undo.append(partial(_recreate_directory, path))

    def save_move(self, source: Path, target: Path) -> None:
        self._existed.clear()  # the paths in both directories now name other files
        self._undo.append(lambda: target.rename(source) if target.is_dir() and not os.path.lexists(source) else None)

    def restore(self) -> None:
        while self._undo:
            self._undo.pop()()


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    elif os.path.lexists(path):
        path.unlink()


def _restore_file(backup: Path, path: Path) -> None:
    if backup.is_symlink() or path.is_symlink() or not path.is_file():
        _remove(path)
    elif filecmp.cmp(backup, path, shallow=False):
        with suppress(PermissionError):  # it was only opened or touched, and may be read-only
            shutil.copystat(backup, path)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy2(backup, path, follow_symlinks=False)


def _recreate_directory(path: Path) -> None:
    if not path.is_dir():
        _remove(path)
        path.mkdir(parents=True)

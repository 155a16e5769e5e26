"""Restores the files that user code changed, so that the next run starts with the same files as this one did."""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from palm.sim.user_code.surroundings import outside_user_code

_open: list[_Journal] = []


@contextmanager
def files_restored(lock: Path | None = None) -> Iterator[None]:
    """Undo, at the end of the block, the changes that simulated processes made to files and SQLite databases.

    `lock` is an existing file that is locked from the first change to the end of the block. Runs in other processes
    that name the same file then take turns.
    """
    with ExitStack() as cleanup:
        journal = _Journal(cleanup, lock)
        _open.append(journal)
        try:
            yield
        finally:
            _open.remove(journal)
            journal.restore()


def before_change(path: str) -> None:
    """Save a file or directory that user code is about to create, change or remove. `path` is absolute."""
    if _open:
        with outside_user_code():
            _open[-1].save(Path(path))


def is_restored(path: str) -> bool:
    """Whether the file will be restored at the end of the run."""
    return bool(_open) and Path(path) in _open[-1].saved


class _Journal:
    def __init__(self, cleanup: ExitStack, lock: Path | None) -> None:
        self._cleanup = cleanup
        self._lock = lock
        self._copies: Path | None = None
        self.saved: dict[Path, Path | None] = {}
        """The backup of each changed path, or None if the path did not exist."""

    def save(self, path: Path) -> None:
        if path in self.saved or any(parent in self.saved for parent in path.parents):
            return
        if self._lock is not None and self._lock.is_file():
            fcntl.flock(self._cleanup.enter_context(self._lock.open("rb")), fcntl.LOCK_EX)
        self._lock = None
        if not os.path.lexists(path):
            self.saved[path] = None
        elif path.is_symlink() or path.is_file() or path.is_dir():  # not a device or a pipe
            if self._copies is None:
                self._copies = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="palm-backup-")))
            self.saved[path] = _copy(path, self._copies / str(len(self.saved)))

    def restore(self) -> None:
        for path, backup in reversed(self.saved.items()):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            elif os.path.lexists(path) and (backup is None or path.is_symlink() or not _is_regular(backup)):
                path.unlink()
            if backup is not None:
                _copy(backup, path)


def _is_regular(path: Path) -> bool:
    return path.is_file() and not path.is_symlink()


def _copy(source: Path, target: Path) -> Path:
    if source.is_dir() and not source.is_symlink():
        shutil.copytree(source, target, symlinks=True)
    else:
        shutil.copy2(source, target, follow_symlinks=False)
    return target

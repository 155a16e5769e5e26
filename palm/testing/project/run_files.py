"""`RunFiles`: the folders in which the code under check may write, and their contents at the start of each run."""

from __future__ import annotations

import gc
import os
import shutil
import sqlite3
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from weakref import WeakSet

from palm.sim.user_code.filesystem.run_folder import create_run_folder


class OpenDatabase:
    """An SQLite connection that the import or the set-up function has opened, and may keep for later runs."""

    def __init__(self, connection: sqlite3.Connection, path: Path) -> None:
        self.connection, self.path = connection, path

    def roll_back(self) -> bool:
        """End the transaction, and return whether the connection is still open."""
        try:
            self.connection.rollback()
        except sqlite3.ProgrammingError:
            return False
        return True


class RunFiles:
    """The files of a check.

    Attributes:
        folder: The working directory.
        temporary: The directory of `tempfile`, where libraries often keep locks and caches.
        scratch: A folder for the command's own files, which is never reset.
        open_databases: The connections that outlive a simulated process. Each must refer to its entry.
    """

    def __init__(self) -> None:
        self.folder, self.temporary, self.scratch = (create_run_folder(self) for _ in range(3))
        self.open_databases: WeakSet[OpenDatabase] = WeakSet()
        self._is_kept_open: dict[Path, bool] = {}
        self._initial = self.save()

    def contains(self, path: str) -> bool:
        return f"{path}/".startswith((f"{self.folder}/", f"{self.temporary}/", f"{self.scratch}/"))

    def save(self) -> Path:
        """Return a copy of the files as they are now."""
        saved = Path(tempfile.mkdtemp(dir=self.scratch))
        for root in (self.folder, self.temporary):
            shutil.copytree(root, saved / root.name, symlinks=True)
        return saved

    def keep(self, saved: Path | None = None) -> None:
        """Make every run start with the files that were saved, or else with the present ones."""
        self._initial = saved or self.save()
        self._is_kept_open.clear()

    def reset(self) -> None:
        """Restore the files. A database that is open is restored in place, or its connection would keep the old one."""
        databases = self._databases_in_use()
        kept = {f"{path}{suffix}" for path in databases for suffix in ("", "-wal", "-shm")}

        def copy(source: str, target: str) -> None:
            if target not in kept:
                shutil.copy2(source, target)

        for root in (self.folder, self.temporary):
            _empty(root, kept)
            shutil.copytree(self._initial / root.name, root, symlinks=True, dirs_exist_ok=True, copy_function=copy)
        for path in databases:
            _restore_database(path, self._initial / path.relative_to(self.folder.parent))
        os.chdir(self.folder)

    def _databases_in_use(self) -> set[Path]:
        paths = self._open_paths()
        if unknown := paths - self._is_kept_open.keys():
            gc.collect()  # a connection that was only dropped is part of a cycle
            still_open = self._open_paths()
            self._is_kept_open.update((path, path in still_open) for path in unknown)
        return {path for path in paths if self._is_kept_open[path]}

    def _open_paths(self) -> set[Path]:
        return {
            database.path for database in list(self.open_databases) if database.roll_back() and database.path.exists()
        }


def _empty(folder: Path, kept: set[str]) -> None:
    for path in folder.iterdir():
        if path.is_dir() and not path.is_symlink():
            _empty(path, kept)
            with suppress(OSError):  # it holds a file that is kept
                path.rmdir()
        elif str(path) not in kept:
            path.unlink()


def _restore_database(path: Path, saved: Path) -> None:
    def refuse_to_wait(status: int, remaining: int, total: int) -> None:
        if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
            raise sqlite3.OperationalError(f"{path.name} cannot be reset: a cursor of the set-up is still reading it")

    source = sqlite3.Connection(saved if saved.exists() else ":memory:")
    with closing(source), closing(sqlite3.Connection(path, timeout=0)) as target:
        target.execute("PRAGMA synchronous = OFF")
        source.backup(target, progress=refuse_to_wait)

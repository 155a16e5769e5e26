"""Avoids SQLite's WAL-reset bug, which can corrupt a database before version 3.51.3.

The bug needs a checkpoint that starts while another connection commits and resets the write-ahead log. SQLite's
automatic checkpoints run after the write lock is released, so they allow that. Those of this module run under the lock.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import suppress
from typing import Callable

IS_NEEDED = sqlite3.sqlite_version_info < (3, 51, 3)

MAX_LOG_BYTES = 8 << 20
"""The size of the log at which a checkpoint is due. It equals SQLite's default of 1,000 pages."""


class Checkpoints:
    """Replaces the automatic checkpoints of one connection. `connect` opens another connection to the same file."""

    def __init__(self, execute: Callable[[str], object], path: str, connect: Callable[[], sqlite3.Connection]) -> None:
        self._log_path = f"{path}-wal"
        self._connect = connect
        self._other: sqlite3.Connection | None = None
        execute("PRAGMA wal_autocheckpoint = 0")
        execute(f"PRAGMA journal_size_limit = {MAX_LOG_BYTES}")  # a reset truncates the file, so its size tells

    def is_due(self) -> bool:
        with suppress(OSError):
            return os.path.getsize(self._log_path) > MAX_LOG_BYTES
        return False

    def run(self) -> None:
        """Copy the log to the database. The caller holds the write lock, so this needs a second connection."""
        with suppress(sqlite3.Error):  # as in SQLite: the data is safe in the log, and the next writer tries again
            if self._other is None:
                self._other = self._connect()
                self._other.execute("PRAGMA synchronous = FULL")
            self._other.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()

    def close(self) -> None:
        if self._other is not None:
            self._other.close()

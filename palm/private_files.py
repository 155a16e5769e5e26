"""Creates the files and folders that hold payloads, so that other users of the machine cannot open them.

The umask decides what the group may do. A file gets its mode as it is created, because a later `chmod` would not affect
somebody who has opened it in between. Existing files keep the mode that their owner chose.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress

FILE_MODE = 0o660
FOLDER_MODE = 0o770

_creation_locks: dict[int, threading.Lock] = {}
"""A lock for each process id, because a forked child may inherit its parent's lock while it is held."""


def private_opener(path: str, flags: int) -> int:
    """Open a file, which is private if it is new. Use it as in `open(path, "wb", opener=private_opener)`."""
    return os.open(path, flags, FILE_MODE)


def create_private_file(path: str | os.PathLike[str], mode: int = FILE_MODE) -> None:
    """Create an empty file unless it exists, for a library that takes no mode.

    SQLite gives its `-wal`, `-shm` and `-journal` files the mode of the database file.
    """
    # Closing a descriptor releases all of the process's locks on the file, so other threads must not give the file to
    # SQLite before that.
    with _creation_locks.setdefault(os.getpid(), threading.Lock()), suppress(FileExistsError):
        os.close(os.open(os.path.realpath(path), os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode))
